"use strict";
// Helpers for all sections. Names, labels and output come from strangers, so every string becomes a text node.
// The content security policy makes the browser refuse innerHTML and the like.
const $ = (id) => document.getElementById(id);

// Creates an element: el("a.title", { href }, "text", child). Empty children are left out.
function el(selector, properties, ...children) {
  const [tag, ...classes] = selector.split("."), element = document.createElement(tag);
  if (classes.length) element.className = classes.join(" ");
  fill(element, ...children);
  return Object.assign(element, properties);
}

function fill(element, ...children) { element.replaceChildren(...children.flat().filter(Boolean)); }

// Fills an element only if `source` has changed, so that focus and selected text survive an update.
const sources = new WeakMap();
function fillIfChanged(element, source, children) {
  const json = JSON.stringify(source);
  if (sources.get(element) === json) return;
  sources.set(element, json);
  fill(element, children());
}

// Gives an element one child for each item, in order. The child of a key that was there before is kept.
function reconcile(parent, items, keyOf, create, update) {
  const existing = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  const keys = new Set(items.map(keyOf));
  for (const [key, child] of existing) if (!keys.has(key)) child.remove();
  let next = parent.firstElementChild;
  for (const item of items) {
    const child = existing.get(keyOf(item)) ?? create(item);
    child.dataset.key = keyOf(item);
    if (child === next) next = next.nextElementSibling; else parent.insertBefore(child, next);
    update(child, item);
  }
}

// Returns a copy of a drawing in page.html: the icon of a tone (cards.py), or the sparkline.
const drawing = (name) => $("drawings").content.querySelector(`.${name}`).cloneNode(true);

const counted = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
// Formats bytes as the docker CLI does: 3.54MB.
function size(bytes) {
  const rounded = Number(bytes.toPrecision(3)), power = Math.min(4, Math.floor(Math.log10(rounded || 1) / 3));
  return `${rounded / 1000 ** power}${["B", "kB", "MB", "GB", "TB"][power]}`;
}
const shortName = (name) => name.replace(/\b([0-9a-f]{12})[0-9a-f]{52}$/, "$1"); // of an anonymous volume
const isPhone = () => matchMedia("(max-width: 700px)").matches;

// Times are in the zone of `replay` (time_zone.py), and not in the browser's, because the sentences have times too.
const ZONE_PERIODS = JSON.parse($("zone-periods").textContent);
const periodAt = (ms) => ZONE_PERIODS.findLast((period) => period.since_ms <= ms) ?? ZONE_PERIODS[0];
const zone = (ms) => periodAt(ms).name;

// Formats a time: 17 Dec and 03:12:04.
const MONTHS = "Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec".split(" ");
function moment(ms, offsetMs = periodAt(ms).offset_ms) {
  const when = new Date(ms + offsetMs), two = (number) => String(number).padStart(2, "0");
  return { day: `${when.getUTCDate()} ${MONTHS[when.getUTCMonth()]}`, clock: [when.getUTCHours(), when.getUTCMinutes(), when.getUTCSeconds()].map(two).join(":"), year: when.getUTCFullYear() };
}
const dayAndClock = (ms) => `${moment(ms).day} ${moment(ms).clock}`;
const utcDayAndClock = (ms) => `${moment(ms, 0).day} ${moment(ms, 0).clock} UTC`;
