import { must } from "./connect.js";
import { memory } from "./memory.js";

const path = { space: ["team"] };
const body = { value: "write the report", kind: "docs", key: "report-17", retry_ms: 5_000 };
const added = await must(memory.POST("/v1/spaces/{space}/tasks", { params: { path }, body }));

// The worker: a claim waits up to 10 seconds for a task.
const wanted = { kinds: ["docs"], for_ms: 60_000 };
const { task } = await must(memory.POST("/v1/spaces/{space}/tasks/claim", { params: { path }, body: wanted }));
if (task) {
  const outcome = await work(task.value).then(
    (result) => ({ do: "done" as const, result }),
    (error) => ({ do: "release" as const, error: String(error) }),
  );
  const params = { path: { ...path, claim: task.claim } };
  await must(memory.POST("/v1/spaces/{space}/tasks/{claim}", { params, body: outcome }));
}

const params = { path: { ...path, claim: added.id }, query: { wait: true } };
const ended = await must(memory.GET("/v1/spaces/{space}/tasks/{claim}", { params }));
console.log(ended.state, ended.result);

async function work(value: unknown) {
  return String(value).toUpperCase();
}
