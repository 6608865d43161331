// Runs KafkaJS with default settings. default_clients.py describes the protocol.
// The first argument is the folder of the package.
const readline = require("node:readline");

const [home, role, brokers, topic, groupId] = process.argv.slice(2);
const { Kafka } = require(home);

// KafkaJS logs to the console, and standard output belongs to the protocol.
console.log = console.info = console.error;
const say = (name, fields) => process.stdout.write(`${JSON.stringify({ name, ...fields })}\n`);
const kafka = new Kafka({ brokers: brokers.split(",") });

async function produce() {
  const producer = kafka.producer();
  await producer.connect();
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const messages = line.split(" ").map((value) => ({ key: value.split(".")[0], value }));
    const error = await producer.send({ topic, messages }).then(() => undefined, String);
    for (const { value } of messages) say(error ? "failed" : "stored", { value, error });
  }
  await producer.disconnect();
}

async function consume() {
  const consumer = kafka.consumer({ groupId });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({
    eachMessage: async ({ partition, message: { offset, value } }) =>
      say("read", { partition, offset: Number(offset), value: String(value) }),
  });
  process.stdin.on("end", () => consumer.disconnect()).resume();
}

say("version", { version: require(`${home}/package.json`).version });
({ produce, consume })[role]();
