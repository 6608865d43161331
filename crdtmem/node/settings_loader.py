"""Loads a node's settings from four sources, and reports every mistake with its source.

The sources, in rising precedence: the defaults, ``crdtmem.toml``, ``CRDTMEM_*`` variables (with
``__`` between levels: ``CRDTMEM_LIMITS__KEY_BYTES``), and flags. Each is flattened into dotted
names (``limits.key_bytes``). So precedence is one dictionary update, unknown names are found before
any value is interpreted, and each value keeps its source.

Rules:
1. An unknown name is refused, whatever its source, with the nearest known name.
2. One error reports every problem of a load, each with its source.
3. Sizes (names in ``_bytes``) may be written ``"8 MiB"``. Decimal units are refused, because ``MB``
   often means ``MiB``.

This module reads only the settings file; environment and flags are arguments. ``settings`` defines
the settings.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from pydantic import ValidationError

from crdtmem.common.addresses import shown_url
from crdtmem.common.text_files import text_of, toml_of
from crdtmem.errors import ConfigError, InvalidValue
from crdtmem.node.settings import TYPES, Settings, look_up, parse_size, settings_table
from crdtmem.store import shown_store

ENVIRONMENT_PREFIX: Final = "CRDTMEM_"

# Variables with the prefix that are not settings: the path of the settings file, the node, the API
# key and the URL of a bridge, which the command line reads; the machine id, which every store
# reads; and the mark of the project's own CI.
RESERVED_VARIABLES: Final = frozenset(
    {
        "CRDTMEM_BRIDGE",
        "CRDTMEM_CONFIG",
        "CRDTMEM_CI",
        "CRDTMEM_KEY",
        "CRDTMEM_MACHINE_ID",
        "CRDTMEM_NODE",
        "CRDTMEM_PLAIN_KEYS",
        "CRDTMEM_STATIC_MODEL",
    }
)

_SERVICE_HOST: Final = "_SERVICE_HOST"
_SERVICE_LINK: Final = re.compile(
    r"_SERVICE_(HOST|PORT(_[A-Z0-9_]+)?)|_PORT(_[0-9]+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?"
)
"""The end of a variable by which Kubernetes describes a service, after the service's name."""

_HINT: Final = "`crdtmem config` explains every setting"


class SettingRow(NamedTuple):
    """One line of ``crdtmem config --check``."""

    name: str
    value: object
    source: str
    description: str


def load_settings(
    path: Path | None,
    environment: Mapping[str, str],
    flags: Mapping[str, object],
) -> Settings:
    """Merge defaults, the file at ``path``, ``environment`` and ``flags`` into ``Settings``.

    ``path`` is ``None`` for no file. ``flags`` may be nested or dotted, with ``-``
    or ``_``; a flag with the value ``None`` is ignored. Raises ``ConfigError``, which
    names every wrong setting and its source; ``details["problems"]`` lists them.
    """
    values: dict[str, object] = {}
    sources: dict[str, str] = {}
    problems: list[str] = []
    for name, value, source in _given_settings(path, environment, flags):
        if name not in TYPES:
            problems.append(f"{source}: there is no setting {name!r}{_suggestion(name, source)}")
            continue
        try:
            values[name] = _interpret(name, value)
        except ValueError as error:
            problems.append(f"{source}: {name}: {error}")
        sources[name] = source
    if problems:
        raise _refusal(problems, _HINT)
    return _validate(values, sources)


def asked_log_format(
    path: Path | None, environment: Mapping[str, str], flags: Mapping[str, object]
) -> str:
    """Return the configured ``log_format`` without validating other settings; empty if unset."""
    try:
        given = list(_given_settings(path, environment, flags))
    except ConfigError:
        given = list(_given_settings(None, environment, flags))
    formats = [str(value).strip().lower() for name, value, _ in given if name == "log_format"]
    return formats[-1] if formats else ""


def explain(settings: Settings) -> list[SettingRow]:
    """Return every setting with its value, source and description; passwords are masked."""
    rows = []
    for name, _, _, meaning in settings_table():
        value = look_up(settings, name)
        if name == "store":
            value = shown_store(settings.store)
        elif name == "archive" or name.endswith(".url"):
            value = shown_url(str(value))
        rows.append(SettingRow(name, value, settings.source_of(name), meaning))
    return rows


def _validate(values: Mapping[str, object], sources: Mapping[str, str]) -> Settings:
    """Build ``Settings``; raise ``ConfigError`` that names the source of each wrong value."""
    try:
        return Settings.from_sources(_nest(values), sources)
    except ValidationError as error:
        problems = []
        for fault in error.errors(include_url=False):
            name = ".".join(part for part in fault["loc"] if isinstance(part, str))
            message = fault["msg"].removeprefix("Value error, ")
            if fault["type"] == "string_pattern_mismatch":
                message += f", which {fault['input']!r:.60} does not"
            problems.append(f"{sources.get(name, 'default')}: {name}: {message}")
        raise _refusal(problems, _HINT) from None  # Pydantic's error quotes the values.
    except ConfigError as error:
        involved = error.details.get("settings", ())
        where = [f"{name} from {sources.get(name, 'default')}" for name in involved]
        message = f"{error.message} ({', '.join(where)})"
        raise ConfigError(message, hint=error.hint, problems=[message]) from error


def _interpret(name: str, value: object) -> object:
    """Convert a value as the name of its setting requires, before pydantic validates it."""
    if isinstance(value, bool) and TYPES[name] is not bool:
        raise ValueError(
            f"{str(value).lower()} is a value for a switch, and this setting is not a switch"
        )
    if isinstance(value, str) and name.endswith("_bytes"):
        return "auto" if value.strip().lower() == "auto" else parse_size(value)
    if isinstance(value, str) and name in ("log_level", "log_format"):
        return value.strip().lower()
    return value


def _given_settings(
    path: Path | None, environment: Mapping[str, str], flags: Mapping[str, object]
) -> Iterator[tuple[str, object, str]]:
    """Yield (dotted name, value, source) of every given setting, in rising precedence."""
    if path is not None:
        for name, value in _flatten(_read_toml(path)):
            yield name, value, str(path)
    ignored = RESERVED_VARIABLES | _service_links(environment)
    for variable, text in sorted(environment.items()):
        if variable.startswith(ENVIRONMENT_PREFIX) and variable not in ignored:
            yield _setting_name(variable), text, variable
    for flag, value in _flatten(flags):
        if value is not None:
            is_face = flag in ("http.listen", "kafka.listen")
            option = flag.removesuffix(".listen") if is_face else flag.replace("_", "-")
            yield flag.replace("-", "_"), value, f"--{option}"


def _service_links(environment: Mapping[str, str]) -> set[str]:
    """Return the variables that describe services named ``crdtmem`` or ``crdtmem-…``.

    Kubernetes adds them to every container of the namespace.
    """
    services = {
        variable.removesuffix(_SERVICE_HOST)
        for variable in environment
        if variable.startswith(ENVIRONMENT_PREFIX) and variable.endswith(_SERVICE_HOST)
    }
    return {
        variable
        for variable in environment
        for service in services
        if variable.startswith(service) and _SERVICE_LINK.fullmatch(variable, len(service))
    }


def settings_text(path: Path) -> str:
    """Return the text of a settings file. Raises ``ConfigError``."""
    try:
        return text_of(path.read_bytes(), path)
    except FileNotFoundError as error:
        raise ConfigError(f"{path} does not exist", hint="check the path") from error
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}", hint="check it") from error
    except InvalidValue as error:
        raise ConfigError(error.message, hint=error.hint) from error


def _read_toml(path: Path) -> dict[str, Any]:
    try:
        return toml_of(settings_text(path), path)
    except InvalidValue as error:
        raise ConfigError(error.message, hint=error.hint) from error


def _flatten(given: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in given.items():
        name = prefix + key
        if isinstance(value, Mapping):
            yield from _flatten(value, name + ".")
        else:
            yield name, value


def _nest(values: Mapping[str, object]) -> dict[str, Any]:
    nested: dict[str, Any] = {}
    for name, value in values.items():
        *sections, field = name.split(".")
        place = nested
        for section in sections:
            place = place.setdefault(section, {})
        place[field] = value
    return nested


def _suggestion(name: str, source: str) -> str:
    """Return the nearest setting or variable, spelled as its source requires; empty if none is."""
    is_variable = source.startswith(ENVIRONMENT_PREFIX)
    known = {setting: _variable(setting) if is_variable else setting for setting in TYPES}
    if is_variable:
        known |= {_setting_name(one): one for one in RESERVED_VARIABLES - {"CRDTMEM_CI"}}
    near = difflib.get_close_matches(name, known, n=1)
    if not near:  # The last part may be right, and the section wrong.
        last = {one.rpartition(".")[2]: one for one in known}
        near = [last[word] for word in difflib.get_close_matches(name.split(".")[-1], last, n=1)]
    return f"; did you mean {known[near[0]]!r}?" if near else ""


def _variable(setting: str) -> str:
    """Return the environment variable of a setting."""
    return ENVIRONMENT_PREFIX + setting.replace(".", "__").upper()


def _setting_name(variable: str) -> str:
    """Return the dotted name of the setting that a variable stands for."""
    return variable.removeprefix(ENVIRONMENT_PREFIX).lower().replace("__", ".")


def _refusal(problems: list[str], hint: str) -> ConfigError:
    if len(problems) == 1:
        return ConfigError(problems[0], hint=hint, problems=problems)
    lines = "".join(f"\n  {problem}" for problem in problems)
    return ConfigError(
        f"{len(problems)} settings are wrong:{lines}\n", hint=hint, problems=problems
    )
