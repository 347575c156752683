// Calls a task through the gateway and prints its result. Needs Node 18 or newer, and no packages.
//
//   celeriac -A shop gateway --expose shop.add
//   node call.mjs shop.add '[2, 3]'

const { GATEWAY_URL = "http://127.0.0.1:8008", GATEWAY_TOKEN } = process.env;
const headers = { "Content-Type": "application/json" };
if (GATEWAY_TOKEN) headers.Authorization = `Bearer ${GATEWAY_TOKEN}`;

async function request(path, options) {
  const response = await fetch(GATEWAY_URL + path, { headers, ...options });
  const body = await response.json();
  if (!response.ok) throw new Error(body.error);
  return body;
}

const [name, args = "[]"] = process.argv.slice(2);
let task = await request(`/tasks/${name}`, { method: "POST", body: JSON.stringify({ args: JSON.parse(args) }) });
while (!task.ready) task = await request(`/results/${task.id}?wait=30`);
if (task.status !== "SUCCESS") throw new Error(`${task.exc}: ${task.result}`);
console.log(JSON.stringify(task.result));
