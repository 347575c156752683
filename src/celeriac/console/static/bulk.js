// Actions on many tasks: count, confirm, and run with progress. The browser asks for each page of tasks, so closing
// its window stops the action. The server remembers that, and the console then offers the rest.

import { post } from "./api.js";
import { h, update } from "./dom.js";
import { count, number, relative, sentence } from "./format.js";
import { action, progressBar, toast } from "./widgets.js";

const IDS_SHOWN_MAX = 5;

/** Request pages from `cursor` until the last one, or until `onPage` returns false. Return their sum. */
async function requestPages({ path, body }, cursor, isDryRun, onPage) {
  const total = { count: 0, workflowCount: 0, warnings: {}, skipped: {}, subjects: {}, leftOut: {} };
  do {
    const answer = await post(path, { ...body, page: { cursor, dry_run: isDryRun } });
    total.start ??= answer.start;
    total.count += answer.count;
    total.workflowCount += answer.workflow_count;
    for (const [text, tasks] of Object.entries(answer.warnings)) total.warnings[text] = (total.warnings[text] ?? 0) + tasks;
    Object.assign(total.skipped, answer.skipped);
    Object.assign(total.subjects, answer.subjects);
    Object.assign(total.leftOut, answer.left_out);
    total.cursor = cursor = answer.cursor;
  } while (onPage(total) && cursor);
  return total;
}

/** What a sum of pages has counted, such as "2 workflows and 3 tasks". `noun` names whatever is not known to be a workflow. */
function counted({ count: all, workflowCount }, noun) {
  if (!workflowCount || noun === "workflow") return count(all, noun);
  const workflows = count(workflowCount, "workflow");
  return all > workflowCount ? `${workflows} and ${count(all - workflowCount, noun)}` : workflows;
}

/** The notice about the rows that a search could not read, or false if there are none. */
export const unreadableNotice = (rows, noun = "task") =>
  rows > 0 && h("div.notice.warn", `${count(rows, noun)} may match, but could not be searched: their arguments are too long, hidden, encrypted or not shown as plain values, the app cannot name them, or they are chunks of which only some items match. Behind a decorator, pass arguments by keyword.`);

const warningLine = ([text, tasks]) => h("p.warning", h("b", `${count(tasks, "task")}: `), text);

const skippedLines = ({ skipped }) =>
  Object.entries(skipped).slice(0, IDS_SHOWN_MAX).map(([id, why]) => h("p", h("span.mono", id), `: ${sentence(why)}`));

/** The lines for the first entries of an object, and one that counts the others. The object may have fewer than `total`. */
function firstLines(entries, toLine, total = 0) {
  const all = Object.entries(entries);
  const lines = all.slice(0, IDS_SHOWN_MAX).map(toLine);
  const more = Math.max(all.length, total) - lines.length;
  return lines.length && more ? [...lines, h("p.faint", `and ${number(more)} more`)] : lines;
}

const subjectLines = ({ subjects, count: total }) => firstLines(subjects, ([id, text]) => h("p.mono", { title: id }, text), total);
const leftOutLines = ({ leftOut }) => firstLines(leftOut, ([id, why]) => h("p.warning", h("b", "Left out: "), h("span.mono", id), `. ${sentence(why)}`));

/** Ask for the `field` of an action, a label and an element with a name. Return its value by that name, or null. */
function ask({ verb, field }) {
  return new Promise((resolve) => {
    const onsubmit = (event) => {
      event.preventDefault();
      const [[name, value]] = new FormData(event.target);
      resolve({ [name]: value.trim() });
      dialog.close();
    };
    const buttons = h("div.actions", h("button", { type: "button", onclick: () => dialog.close() }, "Back"), h("button.filled", "Continue"));
    const dialog = h("dialog", h("form.stack", { onsubmit }, h("h2", `${verb} tasks`), h("label.stack", field()), buttons));
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(null);
    });
    document.body.append(dialog);
    dialog.showModal();
  });
}

async function run(options) {
  const { verb, done, noun = "task", scope, consequence, isHarmless, body } = options;
  const dialog = h("dialog");
  const closed = new Promise((resolve) => dialog.addEventListener("close", () => resolve(dialog.remove())));
  const show = (title, content, closeLabel, button) => {
    update(dialog, [h("h2", title), h("div.bulk", content), h("div.actions", h("button", { onclick: () => dialog.close() }, closeLabel), button)]);
    return dialog.open;
  };
  document.body.append(dialog);
  show("Counting…", null, "Back");
  dialog.showModal();
  let changed = { count: 0 };
  try {
    const preview = await requestPages(options, null, true, (total) => show("Counting…", h("p", `${counted(total, noun)} so far`), "Back"));
    if (!dialog.open) return;
    const warnings = Object.entries(preview.warnings).map(warningLine);
    if (!preview.count) {
      show(`There is nothing to ${verb.toLowerCase()}`, [warnings, skippedLines(preview), leftOutLines(preview)], "Back");
      return await closed;
    }
    const what = counted(preview, noun);
    if (!(isHarmless && body.ids && preview.count === 1 && !skippedLines(preview).length && !warnings.length)) {
      const accepted = new Promise((onclick) => {
        const button = h("button.filled", { onclick, class: !isHarmless && "danger" }, `${verb} ${what}`);
        show(`${verb} ${what}?`, [scope, subjectLines(preview), h("p", consequence), warnings, skippedLines(preview), leftOutLines(preview)], "Back", button);
      });
      if (!(await Promise.race([accepted, closed]))) return;
    }
    const onPage = (total) => {
      changed = total;
      const progress = { done: total.count, total: preview.count, percent: (100 * total.count) / preview.count, message: done };
      return show(`${verb} ${what}`, [progressBar(progress), h("p", "Keep this page open. If you stop, the action is listed as unfinished.")], "Stop");
    };
    onPage({ count: 0 });
    const total = await requestPages(options, preview.start, false, onPage);
    const lateWarnings = Object.entries(total.warnings).filter(([text, tasks]) => tasks > (preview.warnings[text] ?? 0));
    toast(total.cursor ? `Stopped after ${number(total.count)} of ${what}.` : [`${done} ${counted(total, noun)}.`, lateWarnings.map(warningLine), skippedLines(total)]);
    options.onDone?.();
  } catch (error) {
    toast([sentence(error.message), changed.count > 0 && ` ${done} at least ${counted(changed, noun)}. Repeat the action for the rest.`], "bad");
  }
  dialog.close();
}

/**
 * A button for an endpoint that answers with `answer_bulk`, or nothing if the user may not do that.
 * The options are `path` and `body`; the words `verb` ("Retry"), `done` ("Retried"), `noun` and `consequence`; and `onDone`.
 * Its question shows `scope`, the elements that say which tasks are meant.
 * An action that `isHarmless` does not ask about a single id without a warning. One that `isQuiet` asks, but its
 * button is not red. One with a `field` first asks for a further value of its body.
 */
export function bulkAction(page, label, options) {
  if (!page.info.actions.includes(options.path)) return null;
  const onclick = async () => {
    const asked = options.field ? await ask(options) : {};
    if (asked) await run({ ...options, body: { ...options.body, ...asked } });
    page.refresh();
  };
  return h("button", { onclick, class: !options.isHarmless && !options.isQuiet && "danger" }, label);
}

const WORDS = { move: ["Move", "Moved"], "run-now": ["Run", "Ran"], retry: ["Retry", "Retried"], delete: ["Delete", "Deleted"], revoke: ["Cancel", "Cancelled"], cancel: ["Cancel", "Cancelled"] };
const SUBJECTS = { queues: "waiting tasks", failures: "failures" };

/** The actions that were stopped before their last page, each with a button that repeats it. */
export const unfinishedNotices = (page) =>
  (page.data.unfinished?.actions ?? []).map(({ id, path, body, user, count: changed, at }) => {
    const [subject, name] = path.split("/");
    const [verb, done] = WORDS[name] ?? [name, "Changed"];
    const noun = subject === "workflows" ? "workflow" : "task";
    const { match, ids, ...rest } = body;
    const filter = Object.entries({ ...rest, ...match }).filter(([, value]) => value !== null).map(([key, value]) => `${key}: ${value}`);
    const what = `${verb.toLowerCase()} ${SUBJECTS[subject] ?? subject}${filter.length ? ` (${filter.join(", ")})` : ""}`;
    const consequence = `This repeats the action: ${what}. It includes matching ${noun}s that have arrived since.`;
    return h(
      "div.notice.warn.heading",
      { "data-key": id },
      h("span", h("b", "Unfinished: "), `${what}. Started by ${user}, and stopped ${relative(at)} after ${count(changed, noun)}.`),
      h(
        "div.toolbar",
        bulkAction(page, `${verb} the rest`, { path, body, verb, done, noun, consequence }),
        action(page, "Dismiss", { path: "unfinished/dismiss", body: { id }, done: () => "The notice was dismissed." }),
      ),
    );
  });
