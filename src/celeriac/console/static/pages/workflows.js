import { h } from "../dom.js";
import { number } from "../format.js";
import { action, badge, card, empty, historyHint, meter, table, tabs, time, url } from "../widgets.js";

const stepCell = (step) => [
  h("a.name.clip", { href: url("task", { id: step.id }), title: step.id }, step.name || "Unknown step"),
  h("div.mono.clip.toned.bad", { title: step.error }, step.error),
];

const COLUMNS = [
  { title: "State", width: 104, cell: ({ state }) => (state === "failed" ? badge("Failed", "bad") : badge("Open", "busy")) },
  { title: "Workflow", cell: ({ id, name }) => h("a.name.two-lines", { href: url("task", { id }), title: id }, name || id) },
  {
    title: "Failed step",
    cell: ({ failed, failed_count: count }) => count > 0 && [stepCell(failed[0]), count > 1 && h("div.faint", `and ${number(count - 1)} more`)],
  },
  {
    title: "Succeeded",
    width: 120,
    cell: ({ succeeded, total }) => [h("span", total ? `${number(succeeded)} of ${number(total)}` : number(succeeded)), total && meter(succeeded / total, "good")],
  },
  { title: "Started", class: "number", width: 112, cell: (each) => time(each.started_at) },
  { title: "Changed", class: "number", width: 124, cell: (each) => time(each.updated_at) },
];

const dismissColumn = (page) => ({
  title: "",
  width: 110,
  cell: ({ id, state }) =>
    state === "failed" && h("div.actions", action(page, "Dismiss", { path: "workflows/dismiss", body: { id }, done: () => "The workflow was dismissed." })),
});

export default {
  section: "workflows",
  hasMovingRows: true,
  title: () => "Workflows",
  sources: ({ params: { state, before_at } }) => ({ workflows: ["workflows", { state, before_at }] }),
  render(page) {
    const { workflows, next_before_at: next, has_history: hasHistory } = page.data.workflows;
    const { state, before_at: before } = page.params;
    const tab = (label, each) => [label, page.url({ state: each, before_at: null }), state === each];
    const none = hasHistory
      ? empty(`No ${state ?? "open or failed"} workflows${next ? " on this page" : ""}`, "A workflow is listed once a worker has received one of its tasks.")
      : empty("No runs have been recorded", historyHint());
    return [
      h("div.toolbar", tabs([tab("All", undefined), tab("Open", "open"), tab("Failed", "failed")])),
      card(null, workflows.length ? table([...COLUMNS, dismissColumn(page)], workflows, (each) => each.id) : none),
      h(
        "div.actions",
        before && h("a.button", { href: page.url({ before_at: null }) }, "Newest"),
        next && h("a.button", { href: page.url({ before_at: next }) }, "Older"),
      ),
    ];
  },
};
