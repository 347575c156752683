// The buttons that change tasks. Each takes the body of its request, and words such as " 3 selected" for its label.

import { bulkAction } from "./bulk.js";
import { h } from "./dom.js";
import { scopeOf } from "./scope.js";

const button = (page, label, options) =>
  bulkAction(page, label, { ...options, scope: scopeOf(page, options.body), onDone: () => page.state.selected?.clear() });

export const retryButton = (page, body, which = "") =>
  button(page, `Retry${which}`, {
    path: "failures/retry", body, verb: "Retry", done: "Retried", isHarmless: true,
    consequence: "Each task goes back to its queue and runs again. Its workflow resumes.",
  });

export const deleteButton = (page, body, which = "") =>
  button(page, `Delete${which}`, { path: "failures/delete", body, verb: "Delete", done: "Deleted", consequence: "This cannot be undone." });

export const runNowButton = (page, body, which = "") =>
  button(page, `Run${which} now`, {
    path: "queues/run-now", body, verb: "Run", done: "Made ready", noun: "delayed task", isHarmless: true,
    consequence: "They become ready at once, and start when a worker is free.",
  });

export const moveButton = (page, body, which) =>
  button(page, `Move${which}`, {
    path: "queues/move", body, verb: "Move", done: "Moved", isHarmless: true,
    field: () => ["Target queue", h("input", { name: "to", required: true })],
    consequence: "They keep their priorities and due times, and their retries stay in the new queue.",
  });

export const deleteQueuedButton = (page, body, which) =>
  button(page, `Delete${which}`, {
    path: "queues/delete", body, verb: "Delete", done: "Deleted",
    consequence: "They are deleted from their queues, without any clean-up. Their state becomes Cancelled.",
  });

export const cancelButton = (page, body, which) =>
  button(page, `Cancel${which}`, {
    path: "tasks/revoke", body, verb: "Cancel", done: "Cancelled",
    consequence: "A task that has not started will not run, and a durable task that has begun runs its clean-up. Any other run is not interrupted.",
  });

export const terminateButton = (page, body, which) =>
  button(page, `Terminate${which}`, {
    path: "tasks/revoke", body: { ...body, terminate: true }, verb: "Terminate", done: "Terminated",
    consequence: "They are stopped in the middle of their work, and their state becomes Cancelled. They cannot be retried.",
  });

export const retryFromButton = (page, id, step, label) =>
  bulkAction(page, label, {
    path: "durable/retry", body: { id, from_step: step }, verb: "Retry", done: "Retried", isQuiet: true,
    consequence: "The task forgets this step and the later ones. What they have done is not undone.",
  });
