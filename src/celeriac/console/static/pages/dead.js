import { h } from "../dom.js";
import { deleteButton, letterTable, retryButton, selectionButtons } from "../letters.js";
import { card, empty, searchBox, select } from "../widgets.js";

const LIMIT_MAX = 1000;

export default {
  section: "dead",
  title: () => "Dead letters",
  sources: ({ params: { queue, text, limit } }) => ({ dead: ["dead", { queue, text, limit }] }),
  render(page) {
    const { letters, has_more: hasMore } = page.data.dead;
    const { queue, text } = page.params;
    const isFiltered = Boolean(queue || text);
    const [all, suffix] = [{ all: true, queue, text }, isFiltered ? " all that match" : " all"];
    const buttons = selectionButtons(page, letters) ?? [retryButton(page, all, suffix, "dead/retry"), deleteButton(page, all, suffix, "dead/drop")];
    const none = isFiltered
      ? empty("No dead letters match")
      : empty("There are no dead letters", "Tasks end up here if they crash their process repeatedly, are rejected, or are unknown to the workers.");
    const limit = Math.min(LIMIT_MAX, letters.length * 2);
    return [
      h(
        "div.toolbar",
        searchBox("Search names, arguments and reasons", text, (value) => page.change({ text: value })),
        select("Queue", queue, [["", "All queues"], ...page.depths.map((depth) => [depth.queue, depth.queue])], (value) => page.change({ queue: value })),
        letters.length > 0 && h("div.actions.end", buttons),
      ),
      card(null, letters.length ? letterTable(page, letters) : none),
      hasMore && h("div.actions", limit > letters.length ? h("a.button", { href: page.url({ limit }) }, "Show more") : h("span.faint", "Search to see older ones.")),
    ];
  },
};
