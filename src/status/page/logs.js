// Shows the live logs of a service or a stack, in a panel at the bottom of the page.

import { authorized, element, localTime } from "./parts.js";

// Lines in the panel. Older ones are dropped, so a flood takes no memory.
const LINES_MAX = 500;
const DRAW_INTERVAL_MS = 50;
// Distance from the last line within which the panel scrolls along.
const AT_END_PX = 40;

const panel = document.getElementById("logs");
const [title, state, close, list] = ["h2", ".summary", "button", "ol"].map((part) => panel.querySelector(part));
let reading;
let waiting = [];
let timer;

function drawLine({ kind, time, machine, unit, text, isOfSystemd, why }) {
  if (kind === "gap") return element("li", "failure", `No logs from ${machine}: ${why}`);
  const source = element("span", "source", unit.replace(/\.service$/, ""));
  source.title = `on ${machine}`;
  return element("li", isOfSystemd ? "quiet" : "", element("time", "", localTime(time / 1e6).slice(5)), source, element("span", "", text));
}

function draw() {
  const isAtEnd = list.scrollHeight - list.scrollTop - list.clientHeight < AT_END_PX;
  list.append(...waiting.map(drawLine));
  [waiting, timer] = [[], undefined];
  while (list.children.length > LINES_MAX) list.firstElementChild.remove();
  if (isAtEnd) list.scrollTop = list.scrollHeight;
}

async function* newsOf(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const lines = (rest + part.value).split("\n");
    rest = lines.pop();
    yield* lines.map((line) => JSON.parse(line));
  }
}

// Returns the reason why the logs have ended.
async function read(name, signal) {
  const response = await authorized(`logs/${encodeURIComponent(name)}`, signal);
  if (!response?.ok) return response?.status === 404 ? `${name} is gone` : "corebox dashboard does not answer";

  for await (const news of newsOf(response)) {
    if (signal.aborted || news.kind === "refused") return news.why;
    if (news.kind === "present") state.textContent = "live";
    else if (waiting.push(news) > LINES_MAX) waiting.shift();
    timer ??= setTimeout(draw, DRAW_INTERVAL_MS);
  }
  return "ended";
}

function closeLogs() {
  reading?.abort();
  waiting = [];
  list.replaceChildren();
  panel.hidden = true;
}

export async function openLogs(name) {
  closeLogs();
  const own = reading = new AbortController();
  [title.textContent, state.textContent, panel.hidden] = [`Logs of ${name}`, "asking the machines", false];
  list.focus();

  const why = await read(name, own.signal).catch(() => "the connection has ended");
  if (!own.signal.aborted) state.replaceChildren(element("span", "failure", why));
}

close.onclick = closeLogs;
panel.onkeydown = ({ key }) => key === "Escape" && closeLogs();
