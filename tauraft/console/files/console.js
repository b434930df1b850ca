// Keeps a page up to date, by fetching it again whenever the cluster reports a change. Without this script, pages still
// work but do not update.
"use strict";

const page = document.getElementById("page"), stand = document.getElementById("stand"), unavailable = document.getElementById("unavailable");
const ahead = Date.now() - Date.parse(document.body.dataset.now); // the browser's clock may be wrong
let isFetching = false, isDue = false;
const REFILL_MS = 10000; // the shortest pause between two loads of a slow section
const outdated = new WeakSet(), refillAt = new WeakMap();

// The response to a form has the form's URL, so reloading that URL would repeat the action.
if (document.body.dataset.here) history.replaceState(null, "", document.body.dataset.here);

async function get(address) {
  const answer = await fetch(address, { headers: { "X-Part": address === location.href ? "" : "1" } });
  if (answer.status === 401) location.reload(); // the sign-in has ended, so leave nothing on the screen
  const found = new DOMParser().parseFromString(await answer.text(), "text/html");
  for (const unused of found.querySelectorAll("noscript")) unused.remove(); // DOMParser treats their content as active
  return found;
}

document.addEventListener("submit", event => {
  const grave = event.target.querySelector("button.grave");
  if (grave && !confirm(`${grave.textContent}? This cannot be undone.`)) event.preventDefault();
});

// Do not disturb a visitor who is typing, is still in a form that they have filled in, or is selecting.
const isFilledIn = form => [...form?.querySelectorAll("input, textarea") ?? []].some(field => field.value !== field.defaultValue);
const isEditing = focused => page.contains(focused) && (focused.matches("input, textarea") || isFilledIn(focused.form));
const isBusy = () => isEditing(document.activeElement) || !getSelection().isCollapsed;

function place(fresh) {
  const at = [...page.querySelectorAll("a, button, summary")].indexOf(document.activeElement);
  const folds = page.querySelectorAll("details");
  fresh.querySelectorAll("details").forEach((fold, index) => { fold.open = folds[index]?.open ?? false; });
  // Slow sections keep their content for now, and `refillOutdated` fetches them again at a lower rate.
  for (const kept of page.querySelectorAll(".later")) {
    fresh.querySelector(`[data-later="${CSS.escape(kept.dataset.later)}"]`)?.replaceWith(kept);
    outdated.add(kept);
  }
  for (const added of fresh.querySelectorAll(".later")) outdated.add(added);
  page.replaceChildren(...fresh.childNodes);
  if (at >= 0) page.querySelectorAll("a, button, summary")[at]?.focus({ preventScroll: true });
  count();
}

async function refresh() {
  isDue = true;
  if (isFetching || isBusy() || document.hidden) return;
  isFetching = true;
  isDue = false;
  try {
    const fresh = await get(location.href);
    const told = fresh.getElementById("page");
    if (told && !isBusy()) place(told);
    stand.replaceChildren(...fresh.getElementById("stand")?.childNodes ?? []);
  } catch { /* `live` says that the node does not answer */ }
  isFetching = false;
}

// Loads a slow section of the page.
async function fill(section) {
  const heading = section.querySelector("h2"), say = text => Object.assign(document.createElement("p"), { textContent: text });
  if (!refillAt.has(section)) section.replaceChildren(heading, say("One moment..."));
  refillAt.set(section, Infinity);
  outdated.delete(section);
  try {
    const found = await get(section.dataset.later);
    section.replaceChildren(heading, ...found.body.childNodes);
  } catch {
    section.replaceChildren(heading, say(`${heading.textContent} could not be fetched.`));
    outdated.add(section);
  }
  refillAt.set(section, performance.now() + REFILL_MS);
  count();
}

function refillOutdated() {
  if (isBusy() || document.hidden) return;
  for (const section of page.querySelectorAll(".later"))
    if (outdated.has(section) && performance.now() >= (refillAt.get(section) ?? 0) && !section.contains(document.activeElement)) fill(section);
}

const units = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];

function count() {
  for (const time of document.querySelectorAll("time.since")) {
    const seconds = Math.trunc((Date.now() - ahead - Date.parse(time.dateTime)) / 1000), size = Math.abs(seconds);
    const [unit, name] = units.find(([unit]) => size >= unit) ?? [];
    const text = unit ? `${Math.floor(size / unit)} ${name}` : "now";
    time.textContent = unit && seconds < 0 ? `in ${text}` : text;
  }
}

function follow() {
  const live = new EventSource(document.body.dataset.live);
  live.onmessage = refresh;
  live.onopen = () => { if (unavailable.textContent) refresh(); unavailable.textContent = ""; };
  live.onerror = () => {
    unavailable.textContent = "This node does not answer. What you see is old; it is tried again.";
    if (live.readyState !== EventSource.CLOSED) return;
    refresh(); // a proxy answered, too many pages are open, or the sign-in has ended
    setTimeout(follow, 5000);
  };
}

if (document.body.dataset.live) {
  follow();
  setInterval(() => { count(); if (isDue) refresh(); refillOutdated(); }, 1000);
  document.addEventListener("visibilitychange", () => { if (!document.hidden) refresh(); });
}
// On a phone, scroll the menu to the current page. scrollIntoView would also make the first Tab miss the skip link.
for (const link of document.querySelectorAll("nav [aria-current]")) {
  link.parentElement.scrollLeft = link.offsetLeft - (link.parentElement.clientWidth - link.offsetWidth) / 2;
}
document.querySelectorAll("[data-later]").forEach(fill);
const slider = document.querySelector("input[type=range]");
slider?.addEventListener("input", () => {
  slider.form.querySelector("output").textContent = new Date(slider.value * 1000).toISOString().slice(0, 19).replace("T", " ") + " UTC";
});
slider?.addEventListener("pointerup", () => slider.form.requestSubmit()); // keyboard users press the button
