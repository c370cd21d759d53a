// Formats figures for people. An unknown figure is shown as unknown, never as 0.
import { h } from "./dom.js";

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

export const unknown = () => h("span.unknown", { title: "not known" }, h("span", { "aria-hidden": "true" }, "?"), h("span.unseen", null, "not known"));

export const known = (value, words) => (value === null || value === undefined ? unknown() : words(value));

export const count = (number) => (number < 100000 ? whole.format(number) : short.format(number));

export function rate(number) {
  if (number === 0) return "0";
  if (number < 0.1) return number < 0.01 ? "<0.01" : number.toFixed(2);
  return number < 10 ? number.toFixed(1) : count(number);
}

export function seconds(number) {
  if (number < 0.0995) return `${Math.max(1, Math.round(number * 1000))} ms`;
  if (number < 10) return `${Number(number.toFixed(1))} s`;
  if (number < 120) return `${Math.round(number)} s`;
  if (number < 7200) return `${Math.round(number / 60)} min`;
  return number < 172800 ? `${Math.round(number / 3600)} h` : `${Math.round(number / 86400)} days`;
}

export const share = (part) => `${part > 0 && part < 0.01 ? "<1" : Math.round(part * 100)} %`;

export const many = (number, one, several = `${one}s`) => `${count(number)} ${number === 1 ? one : several}`;

export const sum = (rows, name) => rows.reduce((total, row) => total + row[name], 0);

export function time(text) {
  if (!text) return unknown();
  const at = new Date(text);
  const today = at.toDateString() === new Date().toDateString();
  const words = today ? at.toLocaleTimeString() : at.toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
  return h("time", { datetime: text, title: at.toLocaleString() }, words);
}

export const since = (text, now) => seconds(Math.max(1, Math.round((now - Date.parse(text)) / 1000)));

// orders.v2 -> orders v2
export const called = (topic) => (topic === "meshq.lost" ? "Messages without a queue" : topic.replace(/\.v(\d+)$/, " v$1"));

// Text with `commands` in it.
export const prose = (text) => text.split("`").map((part, place) => (place % 2 ? h("code", null, part) : part));
