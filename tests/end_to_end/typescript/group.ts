import { must } from "./connect.js";
import { memory } from "./memory.js";

const orders = { space: ["shop"], key: "orders" };
for (const value of [30, 12]) {
  const body = { operation: "publish", value, key: "customer-7" } as const;
  await must(memory.POST("/v1/spaces/{space}/stream/{key}", { params: { path: orders }, body }));
}

const consumer = "/v1/spaces/{space}/stream/{key}/groups/{group}/consumers/{consumer}";
const params = { path: { ...orders, group: "billing", consumer: "worker-1" } };
for (;;) {
  const { batch, events } = await must(memory.POST(`${consumer}/take`, { params, body: { wait_ms: 500 } }));
  if (!batch) break;
  const amount = events.reduce((sum, event) => sum + Number(event.value), 0);
  const { error } = await memory.POST(`${consumer}/commit`, {
    params,
    body: { batch, operations: [{ space: ["shop"], datatype: "counter", key: "revenue", do: { operation: "increment", amount } }] },
  });
  // After a failover the batch is unknown, and the next take returns what is not committed.
  if (error && error.code !== "condition_failed") throw new Error(error.detail);
}
await must(memory.DELETE(consumer, { params }));

const path = { space: ["shop"], key: "revenue" };
console.log((await must(memory.GET("/v1/spaces/{space}/counter/{key}", { params: { path } }))).value);
