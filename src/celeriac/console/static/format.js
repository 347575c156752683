// Numbers, times and task data as text.

import { now } from "./api.js";

const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
const UNITS = [[86400, "d"], [3600, "h"], [60, "m"], [1, "s"]];

export const sum = (values) => values.reduce((total, value) => total + (value ?? 0), 0);
export const number = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 100 ? 1 : 0 });
export const compact = (value) => COMPACT.format(value);
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

/** Return a function that leaves the module that all `taskNames` share, such as "shop.tasks.", out of the names in a text. */
export function withoutSharedModule(taskNames) {
  const modules = taskNames[0]?.split(".").slice(0, -1) ?? [];
  const prefix = () => `${modules.join(".")}.`;
  while (modules.length && !taskNames.every((name) => name.startsWith(prefix()))) modules.pop();

  // The arguments of a call are data, so the text is changed only up to their parenthesis.
  const shorten = (word) => (modules.length && word.startsWith(prefix()) ? word.slice(prefix().length) : word);
  return (text) => text.replace(/^[^(]*/, (names) => names.split(" ").map(shorten).join(" "));
}

export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1) + (/[.?]$/.test(text) ? "" : ".");

/** A runtime: "0.4 ms", "1.25 s", "3m 20s". */
export function duration(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  if (seconds < 0.00005) return "<0.1 ms";
  if (seconds < 1) return `${(seconds * 1000).toFixed(seconds < 0.01 ? 1 : 0)} ms`;
  return seconds < 60 ? `${seconds.toFixed(seconds < 10 ? 2 : 1)} s` : span(seconds);
}

/** An amount of memory: "512 kB", "48.2 MB". */
export function bytes(size) {
  if (size === null || size === undefined) return "–";
  const [unit, name] = [[2 ** 30, "GB"], [2 ** 20, "MB"]].find(([each]) => Math.abs(size) >= each) ?? [2 ** 10, "kB"];
  return `${number(size / unit)} ${name}`;
}

export const growth = (size) => (size > 0 ? "+" : "") + bytes(size);

/** A time span in its two largest units. */
export function span(seconds) {
  const index = UNITS.findIndex(([size]) => seconds >= size);
  if (index < 0) return "0s";
  const [[size, unit], smaller] = UNITS.slice(index);
  const rest = smaller && Math.floor((seconds % size) / smaller[0]);
  return `${Math.floor(seconds / size)}${unit}${rest ? ` ${rest}${smaller[1]}` : ""}`;
}

export function relative(at) {
  const seconds = at - now();
  if (Math.abs(seconds) < 1) return "now";
  return seconds > 0 ? `in ${span(seconds)}` : `${span(-seconds)} ago`;
}

const inZone = (at, options) => new Date(at * 1000).toLocaleString(undefined, { hourCycle: "h23", ...options });
export const dateTime = (at) => inZone(at, { dateStyle: "medium", timeStyle: "medium" });
export const clock = (at, interval) =>
  inZone(at, { hour: "2-digit", minute: "2-digit", second: interval < 60 ? "2-digit" : undefined, weekday: interval < 3600 ? undefined : "short" });

const ISO_TIME = /\d{4}-\d\d-\d\dT[\d:]{8}\+00:00/g;
const localTime = (iso) => `${dateTime(Date.parse(iso) / 1000)}, ${relative(Date.parse(iso) / 1000)}`;
/** An explanation from the server, with its times in the reader's zone. */
export const withLocalTimes = (text) => text.replace(ISO_TIME, localTime);

/** The search word for the calls in which an argument has this value. */
export const searchWord = (name, value) => (/^[^\s"']+$/.test(value) ? `${name}=${value}` : `${name}="${value.replaceAll('"', '""')}"`);
