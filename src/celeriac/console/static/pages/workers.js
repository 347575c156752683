import { now } from "../api.js";
import { h } from "../dom.js";
import { number, span } from "../format.js";
import { badge, card, empty, meter, progressBar, queueLink, table, taskCell } from "../widgets.js";

const COLUMNS = [
  { title: "Running task", cell: taskCell },
  { title: "Progress", cell: (task) => (task.progress ? progressBar(task.progress) : h("span.zero", "–")) },
  { title: "Queue", width: 140, cell: (task) => queueLink(task.queue) },
  { title: "Running for", class: "number", width: 120, cell: (task) => (task.started_at ? span(now() - task.started_at) : "–") },
];

function worker({ name, pid, uptime_s: uptime, pool, slots, busy, reserved, processed, queues, running }) {
  const facts = [
    ["Busy slots", h("div.inline", `${number(busy)} of ${number(slots ?? 0)}`, meter(busy / (slots || 1)))],
    ["Claimed, not started", reserved === null ? "–" : number(reserved)],
    ["Processed", number(processed)],
    ["Pool", pool],
    ["Uptime", span(uptime ?? 0)],
    ["Process", String(pid)],
  ];
  return card(null, [
    h(
      "div.heading",
      h("div.inline", h("h2.clip", name), busy ? badge("Busy", "busy") : badge("Idle", "good")),
      h("div.inline.wrap", queues.map(queueLink)),
    ),
    h("dl.facts", facts.map(([label, value]) => h("div", h("dt", label), h("dd", value)))),
    running.length > 0 && table(COLUMNS, running, (task) => task.id),
    busy > running.length && h("p.note", `These are the ${running.length} that have run longest.`),
  ]);
}

export default {
  section: "workers",
  title: () => "Workers",
  sources: () => ({ workers: ["workers"] }),
  render({ data: { workers: { workers } } }) {
    if (workers.length) return workers.map(worker);
    return card(null, empty("No worker has answered", "Start one with ", h("code", "celeriac worker"), ". Workers without remote control are not listed."));
  },
};
