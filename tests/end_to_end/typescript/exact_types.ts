// Is only compiled, beside the files of the page. Each expected error shows that a type is not `any`.
import type { ErrorResponse, SuccessResponse } from "openapi-typescript-helpers";
import { must } from "./connect.js";
import type { components, operations } from "./crdtmem.js";
import { memory } from "./memory.js";

type Problem = components["schemas"]["Problem"];
type None<Names extends never> = Names;
type Responses<Name extends keyof operations> = operations[Name]["responses"];

export type SuccessesThatAreProblems = None<
  { [Name in keyof operations]: [Extract<SuccessResponse<Responses<Name>>, Problem>] extends [never] ? never : Name }[keyof operations]
>;
export type ErrorsThatAreNoProblems = None<
  { [Name in keyof operations]: ErrorResponse<Responses<Name>> extends Problem ? never : Name }[keyof operations]
>;

const params = { path: { space: "team" } };
const { data, error } = await memory.POST("/v1/spaces/{space}/tasks", { params, body: {} });
if (error) error.code satisfies string;
else data.state satisfies "waiting" | "claimed" | "failed" | "done" | "cancelled";

// @ts-expect-error: a mistyped field of an answer
data?.clame;
// @ts-expect-error: a field of a body with another type
await memory.POST("/v1/spaces/{space}/tasks", { params, body: { kind: 7 } });
// @ts-expect-error: a field without a default stays required
await memory.POST("/v1/spaces/{space}/facts/assemble", { params, body: { question: "Who?" } });
// @ts-expect-error: a counter has no such operation
await memory.POST("/v1/spaces/{space}/counter/{key}", { params: { path: { space: "a", key: "b" } }, body: { operation: "append" } });

const { facts } = await must(memory.GET("/v1/spaces/{space}/facts", { params }));
facts[0].id satisfies string;
// @ts-expect-error: the node leaves out empty tags
facts[0].tags.length;

const file = { params: { path: { space: "team", path: "notes/trip.md" } } };
const { content } = await must(memory.GET("/v1/spaces/{space}/files/{path}", file));
content satisfies string | { $bytes: string };
// @ts-expect-error: a content is a text or bytes
await memory.PUT("/v1/spaces/{space}/files/{path}", { ...file, body: { content: 7 } });

const stream = { params: { path: { space: "team", key: "calls" } } };
const body = { view: "day_windows", zone: "UTC", fold: { view: "open_calls" } } as const;
const { windows } = await must(memory.POST("/v1/spaces/{space}/stream/{key}/view", { ...stream, body }));
windows?.[0].events?.[0].dot satisfies string | undefined;
// @ts-expect-error: windows by time need their length
await memory.POST("/v1/spaces/{space}/stream/{key}/view", { ...stream, body: { view: "time_windows" } });
