// Parts that the overview, the charts and the logs share.

export function element(tag, className, ...children) {
  const node = document.createElement(tag);
  if (className) node.className = className;
  node.append(...children.flat().filter(Boolean));
  return node;
}

// Returns a Unix time in the reader's zone.
export function localTime(seconds) {
  const date = new Date(seconds * 1000);
  const two = (number) => String(number).padStart(2, "0");
  const day = [date.getFullYear(), date.getMonth() + 1, date.getDate()].map(two).join("-");
  return `${day} ${[date.getHours(), date.getMinutes(), date.getSeconds()].map(two).join(":")}`;
}

// Sends a request with the token. Returns `null` if there is no response.
export function authorized(path, signal) {
  const headers = { Authorization: `Bearer ${encodeURIComponent(location.hash.slice(1))}` };
  return fetch(path, { headers, signal }).catch(() => null);
}

export const quiet = (text) => element("span", "quiet", text);

export function size(bytes) {
  const step = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  const number = bytes / 1024 ** step;
  return `${number.toFixed(number < 10 && step ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][step]}`;
}

// Returns a part of a whole in percent.
export const percent = (part) => `${(part * 100).toFixed(part < 0.1 ? 1 : 0)} %`;
