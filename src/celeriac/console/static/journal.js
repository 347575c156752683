// The steps of a durable task, its unread events, and the actions on them.

import { now } from "./api.js";
import { bulkAction } from "./bulk.js";
import { h } from "./dom.js";
import { dateTime, duration } from "./format.js";
import { parseJson } from "./send.js";
import { badge, card, formAction, idLink, table, time } from "./widgets.js";

const SHOWN_MAX = 200;
const CALLED_MAX = 3;
const KINDS = { step: "Step", loop: "Loop", sleep: "Sleep", wait_for: "Event", call: "Call" };
const OUTCOMES = {
  value: ["Done", "good"],
  error: ["Raised", "bad"],
  timeout: ["Timed out", "warn"],
  cancelled: ["Cancelled", "muted"],
  abandoned: ["Abandoned", "muted"],
};

// `crypto.randomUUID` is missing on pages that are served without TLS.
const randomKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** Each opening of the form has its own key, so it sends one event however often it is submitted. */
const notifyButton = (page, id, { wait }) =>
  formAction(page, "Notify", {
    title: "Send an event to this task",
    fields: () => [
      ["Name", [h("input", { name: "name", required: true, value: wait?.events[0] ?? "" }), h("input", { name: "key", type: "hidden", value: randomKey() })]],
      ["Value, as JSON", h("input", { name: "value", placeholder: '{"by": "ann"}' })],
    ],
    path: "task/notify",
    body: ({ name, value, key }) => ({ id, name, key, value: parseJson(value, "the value is", null) }),
    done({ accepted }) {
      if (!accepted) throw new Error("this event has already been sent, or the task is over");
      return "The event was sent.";
    },
  });

const retryFromButton = (page, id, { name }) =>
  bulkAction(page, "Retry from here", {
    path: "durable/retry",
    body: { id, from_step: name },
    isQuiet: true,
    verb: "Retry",
    done: "Retried",
    consequence: "The task forgets this step and the later ones. What they have done is not undone.",
  });

const valueLine = (text, isError) => text !== null && h("div.mono.clip", { class: isError ? "toned bad" : "faint", title: text }, text);

const nameCell = ({ name, events, text, outcome, until_at: until, task_ids: ids }) => [
  h("div.name.clip", { title: name }, name),
  events.some((event) => event !== name.replace(/#\d+$/, "")) && h("div.faint.clip", events.join(" or ")),
  valueLine(text, outcome === "error"),
  until && h("div.faint", `Until ${dateTime(until)}`),
  ...ids.slice(0, CALLED_MAX).map((id) => h("div.clip", idLink(id))),
  ids.length > CALLED_MAX && h("div.faint", "and more"),
];

/** The label and the colour class of a step. */
function styleOf(step, journal) {
  if (step.outcome) return OUTCOMES[step.outcome];
  if (step.has_failed) return ["Failed", "bad"];
  if (journal.end) return ["Unfinished", "muted"];
  if (step.retry) return ["Retrying", "warn"];
  return ["step", "loop"].includes(step.kind) ? ["In progress", "busy"] : ["Waiting", "wait"];
}

const stateCell = (step, journal) => [
  badge(...styleOf(step, journal)),
  step.retries > 0 && h("div.faint", `Retry ${step.retries}`),
  step.outcome && step.ended_at === null && h("div.faint", { title: "It is recorded for good once the task goes on." }, "Provisional"),
];

const EVENT_COLUMNS = [
  { title: "Unread event", cell: ({ name, text }) => [h("div.name.clip", { title: name }, name), valueLine(text)] },
  { title: "", cell: ({ refusal }) => refusal && h("div.two-lines.toned.warn", { title: refusal }, `Passed over: ${refusal}`) },
  { title: "Sent", class: "number", width: 110, cell: ({ at }) => time(at) },
];

export function timeline(page, { id, journal, state, is_kept: isKept }) {
  const steps = journal.steps.slice(-SHOWN_MAX);
  const events = journal.events.slice(0, SHOWN_MAX);
  const isOver = ["SUCCESS", "REVOKED"].includes(journal.end);
  const canRetry = journal.end && !isOver && (isKept || state === "DEAD") && !page.info.read_only;
  const endOf = (step) => step.ended_at ?? (journal.end ? step.started_at : now());
  const from = steps[0]?.started_at;
  const percent = (seconds) => `${(100 * seconds) / (Math.max(...steps.map(endOf)) - from || 1)}%`;
  const bar = (step) =>
    h("div.meter.span", { class: styleOf(step, journal)[1] }, h("div", { style: { marginLeft: `min(${percent(step.started_at - from)}, 100% - 6px)`, width: percent(endOf(step) - step.started_at) } }));
  const columns = [
    { title: "Name", cell: nameCell },
    { title: "Kind", width: 80, cell: ({ kind }) => KINDS[kind] },
    { title: "State", width: 120, cell: (step) => stateCell(step, journal) },
    { title: "", width: 160, cell: bar },
    { title: "Started", class: "number", width: 110, cell: (step) => time(step.started_at) },
    { title: "Duration", class: "number", width: 100, cell: (step) => duration(endOf(step) - step.started_at) },
    canRetry && { title: "", width: 160, cell: (step) => h("div.actions", retryFromButton(page, id, step)) },
  ];
  const whyEmpty = journal.has_expired_steps ? "The task has succeeded, and its steps have expired (result_expires)." : "No step has been recorded.";
  const content = [
    steps.length ? table(columns, steps, (step) => step.name) : h("p.note", whyEmpty),
    journal.steps.length > steps.length && h("p.note", `These are the last ${SHOWN_MAX} of ${journal.steps.length}.`),
    events.length > 0 && table(EVENT_COLUMNS, events),
    journal.events.length > events.length && h("p.note", `These are the first ${SHOWN_MAX} of ${journal.events.length}.`),
  ];
  return card("Steps", content, !isOver && notifyButton(page, id, journal));
}
