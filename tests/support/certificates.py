"""Certificates for tests: each signs itself, for this machine alone."""

from __future__ import annotations

import datetime
import ipaddress
import subprocess
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from tests.support.capabilities import ROOT
from tests.support.readme import blocks, commands


def write_certificate(folder: Path, name: str, *, days: int = 1) -> tuple[Path, Path]:
    """Write a certificate, which ends after ``days``, and its key; return their paths."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now = datetime.datetime.now(datetime.UTC)
    address = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=days))
        .add_extension(x509.SubjectAlternativeName([address]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    paths = folder / "node.pem", folder / "node.key"
    paths[0].write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    paths[1].write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    return paths


def documented_certificates(folder: Path, *changes: tuple[str, str]) -> None:
    """Make certificates by the commands of the manual, with some texts replaced."""
    page = (ROOT / "docs" / "access.md").read_text(encoding="utf-8")
    (shown,) = [block for block in blocks(page) if block.text.startswith("openssl")]
    for command in commands(shown):
        text = command.text
        for former, new in changes:
            text = text.replace(former, new) if former else text
        subprocess.run(text, shell=True, check=True, capture_output=True, cwd=folder)
