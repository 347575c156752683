// The steps of a durable task, and the form that sends it an event.

import { now } from "./api.js";
import { h } from "./dom.js";
import { dateTime, duration } from "./format.js";
import { parseJson } from "./send.js";
import { badge, card, formAction, idLink, table, time } from "./widgets.js";

const SHOWN_MAX = 200;
const CALLED_MAX = 3;
const KINDS = { step: "Step", loop: "Loop", sleep: "Sleep", wait_for: "Event", call: "Call" };
const OUTCOMES = { value: ["Done", "good"], error: ["Raised", "bad"], timeout: ["Timed out", "warn"] };

const notifyButton = (page, id, { wait }) =>
  formAction(page, "Notify", {
    title: "Send an event to this task",
    fields: () => [
      ["Name", h("input", { name: "name", required: true, value: wait?.kind === "wait_for" ? wait.name : "" })],
      ["Value, as JSON", h("input", { name: "value", placeholder: '{"by": "ann"}' })],
    ],
    path: "task/notify",
    body: ({ name, value }) => ({ id, name, value: parseJson(value, "the value is", null) }),
    done({ accepted }) {
      if (!accepted) throw new Error("the task is over, or an event or a timeout of that name was first");
      return "The event was sent.";
    },
  });

const nameCell = ({ name, until_at: until, task_ids: ids = [] }) => [
  h("div.name.clip", { title: name }, name),
  until && h("div.faint", `Until ${dateTime(until)}`),
  ...ids.slice(0, CALLED_MAX).map((id) => h("div.clip", idLink(id))),
  ids.length > CALLED_MAX && h("div.faint", "and more"),
];

export function timeline(page, id, journal) {
  const steps = journal.steps.slice(-SHOWN_MAX);
  const endOf = (step) => step.ended_at ?? (journal.end ? step.started_at : now());
  const style = (step) => OUTCOMES[step.outcome] ?? (journal.end ? ["Unfinished", "muted"] : step.kind === "loop" ? ["In progress", "busy"] : ["Waiting", "wait"]);
  const from = steps[0]?.started_at;
  const percent = (seconds) => `${(100 * seconds) / (Math.max(...steps.map(endOf)) - from || 1)}%`;
  const bar = (step) =>
    h("div.meter.span", { class: style(step)[1] }, h("div", { style: { marginLeft: `min(${percent(step.started_at - from)}, 100% - 6px)`, width: percent(endOf(step) - step.started_at) } }));
  const columns = [
    { title: "Name", cell: nameCell },
    { title: "Kind", width: 80, cell: ({ kind }) => KINDS[kind] },
    { title: "State", width: 120, cell: (step) => badge(...style(step)) },
    { title: "", cell: bar },
    { title: "Started", class: "number", width: 110, cell: (step) => time(step.started_at) },
    { title: "Duration", class: "number", width: 100, cell: (step) => duration(endOf(step) - step.started_at) },
  ];
  const unread = Object.keys(journal.events);
  const content = [
    steps.length ? table(columns, steps, (step) => step.name) : h("p.note", "No step has been recorded."),
    journal.steps.length > steps.length && h("p.note", `These are the last ${SHOWN_MAX} of ${journal.steps.length}.`),
    unread.length > 0 && h("p.note", `Events that it has not read yet: ${unread.join(", ")}`),
  ];
  return card("Steps", content, !["SUCCESS", "REVOKED"].includes(journal.end) && notifyButton(page, id, journal));
}
