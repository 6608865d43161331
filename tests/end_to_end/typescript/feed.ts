import { changes } from "./changes.js";
import { must } from "./connect.js";
import { memory } from "./memory.js";

const { context } = await must(memory.GET("/v1/context"));
const path = { space: ["team", "notes"], key: "city" };
await must(memory.PUT("/v1/spaces/{space}/register/{key}", { params: { path }, body: { value: "Rome" } }));

for await (const change of changes(memory, "team,notes", context)) {
  console.log(change.author, "wrote", change.key, "in", change.region);
  break;
}
