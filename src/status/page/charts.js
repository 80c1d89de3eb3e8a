// Draws the small charts of machines and services, with their deploys and failures as marks.

import { authorized, element, localTime, percent, quiet, size } from "./parts.js";

const REFRESH_MS = 20000;
const READ_TIMEOUT_MS = 45000;
// Size of a chart in its own units. CSS stretches it.
const [WIDTH, HEIGHT] = [1000, 100];
// Part of a chart's width within which the pointer is at a mark.
const NEAR = 0.015;

const note = document.getElementById("gaps");
const buttons = [...document.querySelectorAll("#span button")];
let seconds = 3600;
let figures;
let reading;

const count = (number) => new Intl.NumberFormat("en", { notation: "compact" }).format(number);
const millis = (time) => (time < 1 ? `${Math.ceil(time * 1000)} ms` : `${time.toFixed(1)} s`);
const sum = (points, name) => points.reduce((all, point) => all + point[name], 0);
const highest = (points, value) => Math.max(0, ...points.map(value));

function requests(points) {
  const [all, failed] = [sum(points, "requests"), sum(points, "status5xx")];
  return [count(all), failed > 0 && element("span", "failure", ` · ${percent(failed / all)} 5xx`)];
}

// Each kind has the value of a point, the words for one, and the least top of its scale. `whole` sums a span up.
const REQUESTS = {
  name: "Requests", value: (it) => it.requests, failed: (it) => it.status5xx, words: (it) => requests([it]), whole: requests, top: 1,
};
const OF_SERVICE = [
  { name: "CPU", value: (it) => it.cpu, words: (it) => percent(it.cpu), top: 0.05 },
  { name: "Memory", value: (it) => it.memory, words: (it) => size(it.memory), top: 1 },
  REQUESTS,
  {
    name: "Latency", value: (it) => it.p95, words: (it) => millis(it.p95), top: 0.01,
    whole: (points) => `p95 ≤ ${millis(highest(points, (it) => it.p95))}`,
  },
];
const ofMachine = ({ cores, memoryTotal }) => [
  { name: "CPU", value: (it) => it.cpu, words: (it) => percent(it.cpu / cores), top: cores },
  { name: "RAM", value: (it) => it.memory, words: (it) => percent(it.memory / memoryTotal), top: memoryTotal },
  { name: "Disk", value: (it) => it.disk, words: (it) => `${it.disk} %`, top: 100 },
];

function shape(tag, attributes) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  return node;
}

const xOf = (time) => Math.min(WIDTH, (WIDTH * (time - figures.since)) / (figures.until - figures.since));
const shortTime = (time) => localTime(time).slice(seconds > 86400 ? 5 : 11, -3);

// Returns the outline of some points, as steps. It breaks off where a machine has measured nothing.
function outline(points, yOf, isClosed) {
  const runs = [];
  for (const point of points) {
    if (runs.at(-1)?.at(-1).time === point.time - figures.step) runs.at(-1).push(point);
    else runs.push([point]);
  }
  return runs.map((run) => {
    const steps = run.map((point) => `V${yOf(point)}H${xOf(point.time + figures.step)}`).join("");
    return `M${xOf(run[0].time)} ${isClosed ? HEIGHT : yOf(run[0])}${steps}${isClosed ? `V${HEIGHT}Z` : ""}`;
  }).join("");
}

function drawChart(kind, series, marks) {
  const points = series.points.filter((point) => kind.value(point) !== null);
  const top = Math.max(kind.top, highest(points, kind.value));
  const yOf = (value) => (point) => HEIGHT - (HEIGHT - 6) * (value(point) / top);
  const picture = shape("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": true });
  picture.append(
    shape("path", { class: "area", d: outline(points, yOf(kind.value), true) }),
    shape("path", { class: "failed", d: kind.failed ? outline(points, yOf(kind.failed), true) : "" }),
    shape("path", { class: "curve", d: outline(points, yOf(kind.value), false) }),
    ...marks.map(({ time, tone }) => shape("path", { class: `mark ${tone}`, d: `M${xOf(time)} 0V${HEIGHT}` })),
  );

  const usual = kind.whole?.(points) ?? (series.now ? kind.words(series.now) : "–");
  const [value, label] = [element("strong", "", usual), quiet(kind.name)];
  const ends = element("div", "ends", quiet(shortTime(figures.since)), quiet("now"));
  const chart = element("figure", "chart", element("figcaption", "", label, value), picture, ends);

  picture.onpointermove = ({ clientX }) => {
    const { left, width } = picture.getBoundingClientRect();
    const part = (clientX - left) / width;
    const time = figures.since + part * (figures.until - figures.since);
    const point = points.find((it) => it.time <= time && time < it.time + figures.step);
    label.textContent = shortTime(point?.time ?? time);
    value.replaceChildren(element("span", "", point ? kind.words(point) : "–"));
    const near = marks.filter((mark) => Math.abs(xOf(mark.time) / WIDTH - part) < NEAR);
    chart.title = near.map((mark) => `${localTime(mark.time)} ${mark.text}`).join("\n");
  };
  picture.onpointerleave = () => {
    label.textContent = kind.name;
    value.replaceChildren(element("span", "", usual));
  };
  return chart;
}

// Returns the marks of a series: one for each step and tone, with the words of all that has happened in it.
function marksOf(series, happenings) {
  const restarts = series.points.filter((point) => point.restarts > 0 && !series.id)
    .map((point) => ({ time: point.time + figures.step / 2, tone: "bad", text: `restarts: ${point.restarts}` }));
  const all = [...happenings, ...restarts].filter(({ time }) => time >= figures.since);
  const groups = Map.groupBy(all, ({ time, tone }) => `${Math.floor(time / figures.step)}${tone}`);
  return [...groups.values()].map((group) => ({ ...group[0], text: group.map(({ text }) => text).join("; ") }));
}

// Fills each place for charts that has new figures or marks.
export function drawCharts() {
  if (!figures) return;
  for (const place of document.querySelectorAll(".charts")) {
    const { id, name, happenings } = place.subject;
    const state = JSON.stringify([figures.since, figures.until, happenings]);
    const series = id ? figures.machines.find((it) => it.id === id) : figures.services.find((it) => it.name === name);
    if (place.state === state || (!series && !place.state)) continue;

    const isShown = (kind) => OF_SERVICE.indexOf(kind) < 2 || sum(series.points, "requests") > 0;
    const kinds = !series ? [] : id ? ofMachine(series) : OF_SERVICE.filter(isShown);
    const marks = series && marksOf(series, happenings);
    place.replaceChildren(...kinds.map((kind) => drawChart(kind, series, marks)));
    place.state = state;
  }
}

async function read() {
  reading?.abort();
  const own = reading = new AbortController();
  const response = await authorized(`charts?seconds=${seconds}`, AbortSignal.any([own.signal, AbortSignal.timeout(READ_TIMEOUT_MS)]));
  const answer = response?.ok && await response.json().catch(() => null);
  if (own.signal.aborted) return;

  figures = answer || figures;
  note.textContent = answer ? answer.gaps.join("; ") : "the charts are not current";
  drawCharts();
  setTimeout(() => own.signal.aborted || read(), REFRESH_MS);
}

// Reads the figures from now on.
export function followCharts() {
  for (const button of buttons) {
    button.onclick = () => {
      seconds = Number(button.dataset.seconds);
      for (const other of buttons) other.setAttribute("aria-pressed", other === button);
      read();
    };
  }
  read();
}
