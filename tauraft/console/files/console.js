// Keeps a page up to date, and says so when it is not. Without this script, pages still work but do not update.
//
// Once a second, a visible tab asks its node for the header and for a version of the cluster's state. It fetches the page
// again when that version changes. No connection stays occupied, because a browser has only six for all tabs of a site.
"use strict";

const POLL_MS = 1000;
const LATE_MS = 5000; // a poll that takes longer than this is reported
const PULSE_TIMEOUT_MS = 10000, PAGE_TIMEOUT_MS = 60000;
const REFILL_MS = 10000; // the shortest pause between two loads of a slow section
const REACTION_MS = 700; // a tap this soon after an update was aimed at the page before the update
const NO_ANSWER = "This node does not answer.";

const page = document.getElementById("page"), stale = document.getElementById("stale");
const follows = "follows" in document.body.dataset;
const ahead = Date.now() - Date.parse(document.body.dataset.now); // the browser's clock may be wrong
let version = ""; // of `latest`
let latest = withoutNoscript(page).cloneNode(true); // the newest copy of the page, without its slow sections
const sections = new Map(); // the content, version and earliest next load of each slow section, by its address
let isShown = true; // whether the screen has `latest` and `sections`
let askedAt = null; // when the poll in progress began
let trouble = ""; // why the last poll gave no current state
let pause = ""; // why `latest` is not shown yet
let shiftedAt = -Infinity; // when an update last moved or replaced a form

// ---- fetching ----

async function get(address, timeoutMs, headers = {}) {
  const answer = await fetch(address, { headers, signal: AbortSignal.timeout(timeoutMs) });
  if (answer.status === 401) location.reload(); // the sign-in has ended, so leave nothing on the screen
  const found = new DOMParser().parseFromString(await answer.text(), "text/html");
  // The console explains its own errors in a note. Any other error page comes from a proxy.
  if (!answer.ok && !found.querySelector(".note")) throw new Error(`status ${answer.status}`);
  return withoutNoscript(found.body);
}

// DOMParser treats the content of these elements as active.
function withoutNoscript(root) {
  for (const unused of root.querySelectorAll("noscript")) unused.remove();
  return root;
}

async function poll() {
  askedAt = performance.now();
  try {
    const pulse = await get(document.body.dataset.live, PULSE_TIMEOUT_MS);
    if (!pulse.dataset.version) throw new Error("the node cannot check the sign-in");
    for (const part of document.querySelectorAll("#stand, #who")) morph(part, pulse.querySelector(`#${part.id}`));
    if (follows && version !== pulse.dataset.version) {
      latest = (await get(location.href, PAGE_TIMEOUT_MS)).querySelector("#page") ?? latest;
      version = pulse.dataset.version;
      isShown = false;
    }
    trouble = pulse.dataset.trouble;
  } catch {
    trouble = NO_ANSWER;
  }
  askedAt = null;
  show();
}

async function fill(address) {
  const section = { content: paragraph("One moment..."), ...sections.get(address), version, dueAt: Infinity };
  sections.set(address, section);
  try {
    section.content = await get(address, PAGE_TIMEOUT_MS, { "X-Part": "1" });
  } catch {
    section.content = paragraph("This section could not be loaded. It will be tried again.");
    section.version = null;
  }
  section.dueAt = performance.now() + REFILL_MS;
  isShown = false;
  show();
}

function paragraph(text) {
  const parent = document.createElement("div");
  parent.appendChild(document.createElement("p")).textContent = text;
  return parent;
}

// ---- showing ----

function show() {
  for (const { dataset: { later: address } } of latest.querySelectorAll("[data-later]")) {
    const section = sections.get(address);
    if (!section) isShown = false;
    if (!section || (section.version !== version && performance.now() >= section.dueAt)) fill(address);
  }
  if (!isShown) {
    const fresh = latest.cloneNode(true), forms = layoutOfForms();
    for (const section of fresh.querySelectorAll("[data-later]"))
      section.replaceChildren(section.querySelector("h2"), ...sections.get(section.dataset.later).content.cloneNode(true).childNodes);
    count(fresh);
    pause = update(page, fresh);
    isShown = !pause;
    if (layoutOfForms() !== forms) shiftedAt = performance.now();
  }
  if (getSelection().isCollapsed) count(page);
  const isLate = askedAt !== null && performance.now() - askedAt > LATE_MS;
  document.getElementById("stand")?.toggleAttribute("hidden", isLate || trouble === NO_ANSWER); // the leader is unknown
  const why = trouble || (isLate && "This node is slow to answer.") || (pause && `Updates are paused, because ${pause}.`);
  const notice = why ? `${why} What you see may be out of date.` : "";
  if (stale.textContent !== notice) stale.textContent = notice;
}

function layoutOfForms() {
  const forms = [...page.querySelectorAll("form")];
  return forms.map(identityOf) + placesOf(forms);
}

const units = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];

// Advances the counters of elapsed time. On a page that does not follow the cluster, time stands still.
function count(root) {
  for (const time of follows ? root.querySelectorAll("time.since") : []) {
    const seconds = Math.trunc((Date.now() - ahead - Date.parse(time.dateTime)) / 1000), size = Math.abs(seconds);
    const [unit, name] = units.find(([unit]) => size >= unit) ?? [];
    const text = unit ? `${Math.floor(size / unit)} ${name}` : "now";
    time.firstChild.data = unit && seconds < 0 ? `in ${text}` : text;
  }
}

function tick() {
  if (document.hidden) return;
  if (askedAt === null) poll();
  show();
}

setInterval(tick, POLL_MS);
document.addEventListener("visibilitychange", tick);
show();

// ---- forms and the menu ----

// The response to a form has the form's URL, so reloading that URL would repeat the action.
if (document.body.dataset.here) history.replaceState(null, "", document.body.dataset.here);

document.addEventListener("submit", event => {
  const grave = event.target.querySelector("button.grave");
  if (grave && !confirm(`${grave.textContent}? This cannot be undone.`)) event.preventDefault();
});

// Unlike a mouse pointer, a finger cannot be seen before it lands, so no update can wait for it.
page.addEventListener("pointerdown", event => {
  if (event.pointerType !== "touch" || performance.now() - shiftedAt > REACTION_MS) return;
  const button = event.target.closest(".change button"), item = button?.closest("tr")?.cells[0].textContent;
  const question = `The page changed just before you tapped. ${button?.textContent}${item ? `: ${item}` : ""}?`;
  button?.addEventListener("click", click => confirm(question) || click.preventDefault(), { once: true });
});

// On a phone, scroll the menu to the current page. scrollIntoView would also make the first Tab miss the skip link.
for (const link of document.querySelectorAll("nav [aria-current]")) {
  link.parentElement.scrollLeft = link.offsetLeft - (link.parentElement.clientWidth - link.offsetWidth) / 2;
}
const slider = document.querySelector("input[type=range]");
slider?.addEventListener("input", () => {
  slider.form.querySelector("output").textContent = new Date(slider.value * 1000).toISOString().slice(0, 19).replace("T", " ") + " UTC";
});
slider?.addEventListener("pointerup", () => slider.form.requestSubmit()); // keyboard users press the button
