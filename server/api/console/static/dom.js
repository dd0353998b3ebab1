// Building blocks of the pages. Every string becomes a text node or an attribute value, never markup.

import { time } from "./format.js";

/**
 * Creates an element from a tag with classes, such as "span.badge.good". If the first child is a plain
 * object, it holds the attributes. Children may be nested arrays; falsy ones other than 0 are skipped.
 */
export function el(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElement(tag);
  element.classList.add(...classes.filter(Boolean));

  if (children[0]?.constructor === Object) {
    for (const [name, value] of Object.entries(children.shift())) {
      element.setAttribute(name, value);
    }
  }
  element.append(...children.flat(Infinity).filter((child) => child || child === 0));
  return element;
}

/** Replaces parent's children. Unchanged DOM nodes are kept, which preserves focus and selection. */
export function update(parent, ...children) {
  patchChildren(parent, el("div", children));
}

/** Makes parent's children equal to those of wanted, reusing the DOM nodes that already match. */
function patchChildren(parent, wanted) {
  const children = [...wanted.childNodes];
  while (parent.childNodes.length > children.length) {
    parent.lastChild.remove();
  }

  children.forEach((child, i) => {
    const current = parent.childNodes[i];
    if (!current) {
      parent.append(child);
    } else if (current.isEqualNode(child)) {
      return;
    } else if (current.cloneNode(false).isEqualNode(child.cloneNode(false))) {
      // The tag and attributes match, so only the contents need updating.
      patchChildren(current, child);
    } else {
      current.replaceWith(child);
    }
  });
}

/** Returns the address of a page. Empty parameters are left out. */
export function pageURL(page, params = {}) {
  const query = String(new URLSearchParams(Object.entries(params).filter(([, value]) => value)));
  return `#/${page}${query && "?"}${query}`;
}

export const link = (page, params, ...children) => el("a", { href: pageURL(page, params) }, children);

/** Shows a name that a tenant has chosen. Neither its length nor its writing direction affects the layout. */
export const name = (text) => el("bdi.name", { title: text }, text);

/** Returns a colored label. tone is its color class: "good", "warn", "bad", "busy" or "" for gray. */
export const badge = (text, tone = "") => el(`span.badge.${tone}`, text);
export const muted = (...children) => el("span.muted", children);
export const empty = (...children) => el("p.empty", children);
export const note = (...children) => el("p.note", children);
export const panel = (title, ...children) => el("section.panel", el("h2", title), children);

/** Warns that a response lacks the data of some nodes. */
export function missingNodes(names) {
  return names.length > 0 && note(`Incomplete: no response from ${names.join(", ")}.`);
}

/** Returns a labeled bar. Each segment is a pair of a fraction of the width and a color class. */
export function meter(label, ...segments) {
  const fills = segments.map(([fraction, color]) => {
    const fill = el(`span.${color}`);
    fill.style.width = `${(100 * Math.min(fraction || 0, 1)).toFixed(1)}%`;
    return fill;
  });
  return el("div.meter", el("div", label), el("div.bar", fills));
}

/** Returns a table. Each column is a title, a function from a row to its cell, and optionally a class. */
export function table(rows, columns, emptyText = "None.") {
  if (rows.length === 0) {
    return empty(emptyText);
  }

  columns = columns.filter(Boolean);
  const head = el(
    "tr",
    columns.map(([title, , style = ""]) => el(`th.${style}`, { scope: "col" }, title)),
  );
  const body = rows.map((row) =>
    el(
      "tr",
      columns.map(([, cell, style = ""]) => el(`td.${style}`, cell(row))),
    ),
  );
  return el("div.scroll", el("table", el("thead", head), el("tbody", body)));
}

/** Renders a feed's value, with a notice if the value is missing or out of date. */
export function fromFeed(feed, render) {
  if (feed.value === undefined) {
    return feed.problem ? note(`Not available: ${feed.problem}.`) : empty("Loading…");
  }
  if (feed.live) {
    return el("div", render(feed.value));
  }
  return [
    note(`Not live, last updated at ${time(feed.updatedAt)}: ${feed.problem}.`),
    el("div.stale", render(feed.value)),
  ];
}

/** Fills a select element with pairs of a value and a label. The selected value always remains an option. */
export function setOptions(select, options, selected) {
  if (!options.some(([value]) => value === selected)) {
    options = [...options, [selected, selected]];
  }
  update(
    select,
    options.map(([value, label]) => el("option", { value }, label)),
  );
  if (select.value !== selected) {
    select.value = selected;
  }
}
