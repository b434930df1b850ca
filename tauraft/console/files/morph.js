// Changes a page in place to match a newer copy, without disturbing the visitor. `console.js` decides when to do so.
//
// A node that is in both copies stays the same node, and so keeps its focus, typed text and scroll position. A link or a
// form is never changed into another one. If an update would still disturb the visitor, it is not applied.
"use strict";

// Makes `page` equal to `fresh`, whose nodes it may take. Returns "", or else the reason why it has left `page` as it was.
function update(page, fresh) {
  const all = selector => [...page.querySelectorAll(selector)], isRemoved = node => !survives(node, page, fresh);
  const focused = document.activeElement, selection = getSelection();
  const isPhone = matchMedia("(hover: none) and (pointer: coarse)").matches; // there, `:hover` stays on the last tap
  const pointedAt = isPhone ? [] : all(":is(a, form, summary, tr:has(form)):hover");
  if (page.matches(":active")) return "you are pressing something";
  if (!selection.isCollapsed && selection.containsNode(page, true)) return "you have selected text";
  if (all("input, textarea").some(field => field.value !== field.defaultValue && isRemoved(field)))
    return "the form that you have filled in is out of date";
  if (page.contains(focused) && isRemoved(focused)) return "the item that has the keyboard focus is out of date";
  if (pointedAt.some(isRemoved)) return "the item under the mouse pointer is out of date";

  // Only the browser's layout shows whether something moves, so try the update, and undo it before it is painted.
  const before = page.cloneNode(true), places = placesOf(pointedAt), top = scrollY;
  const scrolled = all("*").filter(node => node.scrollLeft || node.scrollTop).map(node => [node, node.scrollLeft, node.scrollTop]);
  morph(page, fresh);
  const hasMoved = placesOf(pointedAt) !== places;
  if (hasMoved) {
    morph(page, before);
    scrollTo(scrollX, top);
  }
  // A node that has changed places with its siblings has lost its focus and its scroll position.
  if (document.activeElement !== focused) focused.focus({ preventScroll: true });
  for (const [node, x, y] of scrolled) if (node.scrollLeft !== x || node.scrollTop !== y) node.scrollTo(x, y);
  return hasMoved ? "the item under the mouse pointer would move" : "";
}

// Returns a text that changes when one of the elements moves on the screen.
function placesOf(elements) {
  return elements.map(element => element.getBoundingClientRect()).map(({ x, y }) => `${Math.round(x)},${Math.round(y)}`).join(" ");
}

function morph(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return old;
  }
  if (old.isEqualNode(fresh)) return old;
  for (const name of new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()])) {
    if (name === "open") continue; // the visitor decides what is unfolded
    if (fresh.hasAttribute(name)) old.setAttribute(name, fresh.getAttribute(name));
    else old.removeAttribute(name);
  }
  const kept = childrenByKey(old), wanted = childrenByKey(fresh);
  for (const [key, child] of kept) if (!wanted.has(key)) old.removeChild(child);
  [...wanted].forEach(([key, child], place) => {
    const node = kept.has(key) ? morph(kept.get(key), child) : child;
    if (old.childNodes[place] !== node) old.insertBefore(node, old.childNodes[place] ?? null);
  });
  return old;
}

// Returns whether `morph(old, fresh)` would keep `node`, which is inside `old`.
function survives(node, old, fresh) {
  if (old === node || old.isEqualNode(fresh)) return true;
  const [key, child] = [...childrenByKey(old)].find(([, child]) => child.contains(node));
  const twin = childrenByKey(fresh).get(key);
  return twin !== undefined && survives(node, child, twin);
}

// Siblings with the same identity are told apart by their order.
function childrenByKey(parent) {
  const children = new Map(), counts = new Map();
  for (const child of parent.childNodes) {
    const identity = identityOf(child), count = counts.get(identity) ?? 0;
    counts.set(identity, count + 1);
    children.set(`${count} ${identity}`, child);
  }
  return children;
}

// Returns what a node stands for. The identity comes from the content, so a plugin's page needs to supply no ids.
function identityOf(node) {
  if (node instanceof HTMLFormElement) return node.outerHTML; // includes the hidden fields, but no typed text
  if (node instanceof HTMLAnchorElement) return `A ${node.getAttribute("href")}`;
  if (node instanceof HTMLTableRowElement) {
    const control = node.querySelector("a, form"), [first] = node.cells;
    return `TR ${control ? identityOf(control) : first?.querySelector("time")?.dateTime ?? first?.textContent}`;
  }
  if (node.nodeType !== Node.ELEMENT_NODE) return node.nodeName;
  const label = node.dataset.later ?? node.querySelector("thead, :scope > dt")?.textContent;
  return `${node.nodeName} ${node.getAttribute("class")} ${label}`;
}
