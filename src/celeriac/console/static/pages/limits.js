import { h } from "../dom.js";
import { number } from "../format.js";
import { action, amount, badge, card, empty, formAction, meter, table, url, withNote } from "../widgets.js";

const DIGEST_CHARS = 8;

/** The values of a key, one for each parameter, or null if they are hidden or too long to be shown in full. */
function valuesOf(limit, use) {
  if (use.key === null || use.key.endsWith("…")) return null;
  return limit.by.length > 1 ? JSON.parse(use.key) : [use.key];
}

const keyOf = (values) => (values.length > 1 ? values : values[0]);

function keyCell(limit, use) {
  if (!use.digest) return h("b", limit.by.length ? `Each ${limit.by.join(", ")}` : "All runs");
  return use.key === null ? h("span.mono.faint", `hidden: ${use.digest.slice(0, DIGEST_CHARS)}`) : h("span.mono.clip", { title: use.key }, use.key);
}

function runningCell(limit, { digest, running, max_concurrency: most }) {
  if (running === null) return h("span.zero", "–");
  const isSum = limit.by.length > 0 && !digest;
  return isSum ? amount(running) : h("div.progress", h("div.row", `${number(running)} of ${number(most)}`), meter(running / most));
}

/** A form for one row. Without `values` it changes all keys, and with empty ones it asks for the key. */
function change(page, limit, label, use, values) {
  const keyField = (name, index) => [name, h("input", { name: `key${index}`, value: values[index], required: true })];
  const fields = () => [
    ...(values ? limit.by.map(keyField) : []),
    ["Rate, such as 600/m or unlimited", h("input", { name: "rate", placeholder: use.rate ?? "unlimited" })],
    ["Runs at once, or unlimited", h("input", { name: "most", placeholder: use.max_concurrency ?? "unlimited", pattern: "[0-9]+|unlimited" })],
  ];
  const body = (form) => ({
    name: limit.name,
    rate: form.rate.trim() || null,
    max_concurrency: /^[0-9]+$/.test(form.most) ? Number(form.most) : form.most || null,
    key: values ? keyOf(limit.by.map((_, index) => form[`key${index}`])) : null,
  });
  const done = (answer) => withNote(answer.has_changed ? `${limit.name} was changed.` : `No change: ${limit.name} already had these values.`)(answer);
  return formAction(page, label, { title: `${label}: ${limit.name}`, fields, path: "limits/set", body, done });
}

function actions(page, limit, use) {
  const values = use.digest ? valuesOf(limit, use) : undefined;
  if (values === null) return null;
  const body = { name: limit.name, key: values ? keyOf(values) : null };
  return h(
    "div.actions",
    change(page, limit, "Change", use, values),
    use.is_overridden && action(page, "Reset", { path: "limits/reset", body, done: (answer) => withNote(answer.was_set ? `${limit.name} was reset.` : `No change: ${limit.name} was already reset.`)(answer) }),
  );
}

function limitCard(page, limit) {
  const columns = [
    { title: "Key", cell: (use) => keyCell(limit, use) },
    { title: "Rate", class: "number", width: 100, cell: ({ rate }) => rate ?? h("span.zero", "–") },
    { title: "Last minute", class: "number", width: 110, cell: (use) => amount(use.starts_last_minute) },
    { title: "At once", class: "number", width: 90, cell: (use) => use.max_concurrency ?? h("span.zero", "–") },
    { title: "Running", width: 130, cell: (use) => runningCell(limit, use) },
    { title: "Status", width: 190, cell: (use) => [use.is_used_up && badge("Used up", "warn"), " ", use.is_overridden && badge("Changed", "busy")] },
    !page.info.read_only && { title: "", width: 160, cell: (use) => actions(page, limit, use) },
  ];
  const tasks = limit.tasks.map((name) => h("a.chip", { href: url("tasks", { tab: "waiting", task: name }), title: name }, name));
  const aside = h("div.actions", tasks, limit.by.length > 0 && change(page, limit, "Change a key", limit.use, []));
  return card(limit.name, table(columns, [limit.use, ...limit.keys], (use) => use.digest), aside);
}

export default {
  section: () => "limits",
  title: () => "Limits",
  sources: () => ({ limits: ["limits"] }),
  render(page) {
    const { limits } = page.data.limits;
    if (limits.length) return limits.map((limit) => limitCard(page, limit));
    return card(null, empty("There are no cluster-wide limits", "Give a task ", h("code", "limits=[Limit(...)]"), " or ", h("code", "max_concurrency"), "."));
  },
};
