// Shows the live logs or requests of a service or a stack, in a panel at the bottom of the page or in the whole window.

import { authorized, element, localTime } from "./parts.js";

// Lines that come at first and with each wish for earlier ones, and all lines in the panel. So a flood takes no memory.
const PAGE_LINES = 500;
const LINES_MAX = 5000;
const DRAW_INTERVAL_MS = 50;
const TYPING_PAUSE_MS = 300;
// Distance from the last line within which the panel scrolls along.
const AT_END_PX = 40;

const panel = document.getElementById("logs");
const [title, state, filter, scroller, list] = ["h2", ".summary", "input", ".lines", "ol"].map((part) => panel.querySelector(part));
const [requests, expand, close, earlier] = ["requests", "expand", "close", "earlier"].map((name) => panel.querySelector(`.${name}`));
const isPressed = (button) => button.getAttribute("aria-pressed") === "true";
let subject;
let reading;
let waiting = [];
let drawing;
let typing;

function drawLine({ kind, time, machine, unit, text, isOfSystemd, request, why }) {
  if (kind === "gap") return element("li", "failure", `No logs from ${machine}: ${why}`);
  const tone = request?.status >= 500 ? "failure" : isOfSystemd ? "quiet" : "";
  const about = [element("time", "", localTime(time / 1e6).slice(5)), element("span", "quiet", machine),
    element("span", "source", unit.replace(/\.service$/, ""))];
  return Object.assign(element("li", tone, element("span", "about", about), element("span", "text", text)), { time });
}

function draw() {
  const isAtEnd = scroller.scrollHeight - scroller.scrollTop - scroller.clientHeight < AT_END_PX;
  list.append(...waiting.map(drawLine));
  [waiting, drawing] = [[], undefined];
  while (list.children.length > LINES_MAX) list.firstElementChild.remove();
  if (isAtEnd) scroller.scrollTop = scroller.scrollHeight;
}

// Yields the news of a request. It throws the reason why there are no more, unless they are complete.
async function* newsOf(parameters, signal) {
  // The filter is a text in any case, and the server takes a regular expression.
  const grep = filter.value.toLowerCase().replace(/[\\.+*?()|[\]{}^$]/g, "\\$&");
  const query = new URLSearchParams({ ...parameters, grep, ...(isPressed(requests) && { access: "" }) });
  const response = await authorized(`logs/${encodeURIComponent(subject)}?${query}`, signal);
  if (!response?.ok) throw response?.status === 404 ? `${subject} is gone` : "corebox dashboard does not answer";

  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const lines = (rest + part.value).split("\n");
    rest = lines.pop();
    for (const news of lines.map((line) => JSON.parse(line))) {
      signal.throwIfAborted();
      if (news.kind === "refused") throw news.why;
      yield news;
    }
  }
}

function showFailure(why, signal) {
  if (!signal.aborted) state.replaceChildren(element("span", "failure", typeof why === "string" ? why : "the connection has ended"));
}

function offerEarlier(lines) {
  const isFull = list.children.length + PAGE_LINES > LINES_MAX;
  earlier.disabled = lines < PAGE_LINES || isFull;
  earlier.textContent = lines < PAGE_LINES ? `There are no ${list.querySelector("time") ? "earlier " : ""}lines`
    : isFull ? "Filter, or use corebox logs, for earlier lines" : "Load earlier lines";
  earlier.hidden = false;
}

function clear() {
  reading?.abort();
  [waiting, earlier.hidden] = [[], true];
  list.replaceChildren();
}

async function follow() {
  clear();
  const { signal } = reading = new AbortController();
  title.textContent = `${isPressed(requests) ? "Requests" : "Logs"} of ${subject}`;
  state.textContent = "asking the machines";

  let lines = 0;
  try {
    for await (const news of newsOf({ lines: PAGE_LINES }, signal)) {
      if (news.kind === "present") {
        draw();
        offerEarlier(lines);
        [state.textContent, scroller.scrollTop] = ["live", scroller.scrollHeight];
      } else if (waiting.push(news) > LINES_MAX) waiting.shift();
      lines += news.kind === "line";
      drawing ??= setTimeout(draw, DRAW_INTERVAL_MS);
    }
    showFailure("ended", signal);
  } catch (why) {
    showFailure(why, signal);
  }
}

earlier.onclick = async () => {
  const { signal } = reading;
  // All lines of one write have the same time, so those that are shown come again.
  const shown = [...list.children].filter(({ time }) => time);
  const until = shown[0].time;
  const known = shown.filter(({ time }) => time === until).length;
  [earlier.disabled, earlier.textContent] = [true, "Loading"];
  scroller.focus();

  try {
    const all = await Array.fromAsync(newsOf({ until, lines: PAGE_LINES + known }, signal));
    const lines = all.filter(({ kind }) => kind === "line").slice(0, -known);
    const below = scroller.scrollHeight - scroller.scrollTop;
    list.prepend(...all.filter(({ kind }) => kind === "gap").concat(lines).map(drawLine));
    offerEarlier(lines.length);
    scroller.scrollTop = scroller.scrollHeight - below;
  } catch (why) {
    showFailure(why, signal);
    if (!signal.aborted) offerEarlier(PAGE_LINES);
  }
};

function setExpanded(isExpanded) {
  const below = scroller.scrollHeight - scroller.scrollTop - scroller.clientHeight;
  expand.setAttribute("aria-pressed", isExpanded);
  panel.classList.toggle("is-expanded", isExpanded);
  // The page behind it takes no focus.
  for (const part of document.querySelectorAll("header, main")) part.inert = isExpanded;
  scroller.scrollTop = scroller.scrollHeight - scroller.clientHeight - below;
}

function closeLogs() {
  clearTimeout(typing);
  clear();
  setExpanded(false);
  panel.hidden = true;
  // The page may have drawn the button anew.
  const buttons = [...document.querySelectorAll("main button")];
  buttons.find((button) => button.logsOf === subject)?.focus();
}

export function openLogs(name) {
  [subject, filter.value, panel.hidden] = [name, "", false];
  requests.setAttribute("aria-pressed", false);
  scroller.focus();
  follow();
}

requests.onclick = () => {
  requests.setAttribute("aria-pressed", !isPressed(requests));
  follow();
};
filter.oninput = () => {
  clearTimeout(typing);
  typing = setTimeout(follow, TYPING_PAUSE_MS);
};
expand.onclick = () => setExpanded(!isPressed(expand));
close.onclick = closeLogs;
panel.onkeydown = ({ key }) => key === "Escape" && closeLogs();
