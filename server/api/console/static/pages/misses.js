// The Misses page, which explains why blocks missed. The user picks a recent miss or a session's blocks,
// or enters hashes or tokens.

import { call, Feed } from "../api.js";
import {
  badge,
  el,
  empty,
  fromFeed,
  missingNodes,
  muted,
  name,
  note,
  pageURL,
  panel,
  setOptions,
  table,
  update,
} from "../dom.js";
import { base64ToHex, count, enumName, hexToBase64, NONE, plural, shortID, time, toBase64 } from "../format.js";

const MAX_SHOWN_RANGES = 200;
const SESSION_BLOCKS = 1024; // explained at a time

// These reasons explain a miss by themselves. For any other reason, the page shows the result of
// Explain.
const KNOWN_REASONS = {
  REASON_NO_SPACE: "the tier was full of pages that could not be evicted",
  REASON_OVER_QUOTA: "the tenant's quota was full of pages that could not be evicted",
  REASON_TIMEOUT: "the block was not loaded before the deadline",
  REASON_CORRUPT: "the stored copy failed its checksum and was dropped",
  REASON_IDENTITY_MISMATCH: "the stored copy belonged to another page and was dropped",
  REASON_IO_ERROR: "the disk or device failed",
  REASON_UNREACHABLE: "only unreachable nodes had the block",
  REASON_TOO_SLOW: "the block's disk or device hangs, or is far slower than the others",
};

function verdictBadge({ verdict }) {
  const text = enumName(verdict, "VERDICT");
  return badge(text, text.startsWith("hit") ? "good" : "warn");
}

const explainBlocks = (request) => call("AdminService/Explain", request);

/** Explains one entry of the list of recent misses. */
async function explainMiss(miss) {
  const explanation = await explainBlocks({
    namespaceId: miss.namespaceId,
    blockHashes: miss.blockHash,
    missedAt: miss.at,
  });
  return { ...explanation, miss };
}

/** Explains up to SESSION_BLOCKS blocks of a session, starting at the given block. */
async function explainSession({ tenant, session, block }) {
  const first = Number(block ?? 0);
  const range = { tenant, session, fromBlock: first, toBlock: first + SESSION_BLOCKS };
  const found = await call("SessionsService/GetSession", range);
  return {
    ...(await explainBlocks({ namespaceId: found.session.namespaceId, blockHashes: found.blockHashes })),
    first,
  };
}

/** Explains a list of block hashes or token IDs, with any punctuation between them. */
function explainText(namespace, text) {
  const words = text.split(/[\s,"'[\]]+/).filter(Boolean);
  const namespaceId = hexToBase64(namespace);
  if (words.length > 0 && words.every((word) => /^[0-9a-f]{64}$/i.test(word))) {
    return explainBlocks({ namespaceId, blockHashes: hexToBase64(words.join("")) });
  }
  if (words.length === 0 || !words.every((word) => /^\d+$/.test(word) && word < 2 ** 32)) {
    throw new Error("enter either block hashes of 64 hexadecimal digits or token IDs");
  }
  if (!namespace) {
    throw new Error("choose a namespace, which determines how tokens are hashed");
  }

  // The API takes the tokens as packed little-endian 32-bit integers.
  const tokens = new DataView(new ArrayBuffer(4 * words.length));
  words.forEach((word, i) => tokens.setUint32(4 * i, Number(word), true));
  return explainBlocks({ namespaceId, tokens: toBase64(new Uint8Array(tokens.buffer)) });
}

/** Shows why a block missed at the time, and its state now. */
function missDetails({ miss, blocks: [block] }) {
  const known = KNOWN_REASONS[miss.reason];
  const cause = known ? { verdict: enumName(miss.reason, "REASON"), text: known } : block.atMiss;
  const rows = [
    [`At ${time(miss.at)}, on ${miss.node}`, cause],
    ["Now", block],
  ];
  return [
    el(
      "p.hash",
      `Block ${count(miss.position)} of a prompt with ${plural(miss.promptBlocks, "block")}: `,
      el("code", base64ToHex(miss.blockHash)),
    ),
    table(rows, [
      ["When", ([when]) => when],
      ["Verdict", ([, explanation]) => verdictBadge(explanation)],
      ["Explanation", ([, explanation]) => el("bdi", explanation.text), "wrap"],
    ]),
  ];
}

/** Shows the explanation of each block of a prompt or session. */
function chainDetails({ blocks, usableBlocks, first = 0 }) {
  // Consecutive blocks with the same explanation share a row.
  const ranges = [];
  blocks.forEach((block, i) => {
    if (ranges.at(-1)?.block.text !== block.text) {
      ranges.push({ block, from: first + i });
    }
    ranges.at(-1).to = first + i;
  });

  return [
    el("p", `The usable prefix is ${count(usableBlocks)} of these ${plural(blocks.length, "block")}.`),
    table(ranges.slice(0, MAX_SHOWN_RANGES), [
      ["Blocks", ({ from, to }) => (from === to ? count(from) : `${count(from)} to ${count(to)}`)],
      ["First hash", ({ block }) => el("code", shortID(block.blockHash))],
      ["Verdict", ({ block }) => verdictBadge(block)],
      ["Explanation", ({ block }) => el("bdi", block.text), "wrap"],
      ["Nodes", ({ block }) => block.nodes.join(", ") || NONE],
    ]),
    ranges.length > MAX_SHOWN_RANGES &&
      empty(`The first ${MAX_SHOWN_RANGES} of ${count(ranges.length)} ranges are shown.`),
  ];
}

function explanationPanel(feed) {
  const { value } = feed;
  if (!value) {
    return panel("Explanation", feed.problem ? note(`Cannot explain: ${feed.problem}.`) : empty("Loading…"));
  }
  const title = [
    "Explanation",
    muted(name(value.model), " of ", name(value.tenant), `, as of ${time(feed.updatedAt)}`),
  ];
  return panel(title, (value.miss ? missDetails : chainDetails)(value));
}

function missTable({ misses, unreachableNodes }) {
  return [
    missingNodes(unreachableNodes),
    table(
      [...misses.entries()],
      [
        ["", ([i]) => el("button.small", { "data-miss": i }, "Why?")],
        ["Time", ([, miss]) => time(miss.at)],
        ["Node", ([, miss]) => miss.node],
        ["Tenant", ([, miss]) => name(miss.tenant)],
        ["Model", ([, miss]) => name(miss.model)],
        ["Blocks that hit", ([, miss]) => `${count(miss.position)} of ${count(miss.promptBlocks)}`, "number"],
        ["First missing block", ([, miss]) => el("code", shortID(miss.blockHash))],
        ["Reason", ([, miss]) => enumName(miss.reason, "REASON")],
      ],
      "No prompt has missed.",
    ),
  ];
}

/** The Misses page: a form, the current explanation and the list of recent misses. */
export function missesPage(root, params) {
  let namespace = /^[0-9a-f]{64}$/.test(params.namespace) ? params.namespace : "";
  let explain = params.session && (() => explainSession(params)); // loads the explanation to show, if any

  // The list does not refresh by itself, because its rows would move away under the pointer.
  const misses = new Feed(() => call("AdminService/ListMisses", { selector: { namespaceId: hexToBase64(namespace) } }));
  const namespaces = new Feed(() => call("AdminService/ListNamespaces"));
  const explanation = new Feed(async () => explain?.());

  const namespaceSelect = el("select", { id: "namespace", "aria-label": "Namespace" });
  const hint = "Block hashes or token IDs, in prompt order";
  const text = el("input.grow", { id: "blocks", placeholder: hint, "aria-label": hint, spellcheck: false });
  const form = el("form.toolbar", namespaceSelect, text, el("button.primary", { id: "explain" }, "Explain"));
  const result = el("div", { id: "explanation" });
  const age = muted();
  const refresh = el("button.small.push", { id: "refresh" }, "Refresh");
  const list = el("div");
  root.append(panel("Why did a block miss?", form), result, panel(["Recent misses", age, refresh], list));

  function showExplanation(load) {
    explain = load;
    explanation.restart();
    window.scrollTo(0, 0);
  }
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    showExplanation(() => explainText(namespace, text.value));
  });
  list.addEventListener("click", ({ target }) => {
    const miss = misses.value?.misses[target.dataset.miss];
    if (miss) {
      showExplanation(() => explainMiss(miss));
    }
  });
  namespaceSelect.addEventListener("change", () => {
    namespace = namespaceSelect.value;
    history.replaceState(null, "", pageURL("misses", { namespace }));
    misses.restart();
  });
  refresh.addEventListener("click", () => {
    misses.refresh();
    namespaces.refresh();
  });

  function render() {
    const options = (namespaces.value?.namespaces ?? []).map((ns) => [
      base64ToHex(ns.namespaceId),
      `${ns.tenant}: ${ns.model} (${shortID(ns.namespaceId)})`,
    ]);
    setOptions(namespaceSelect, [["", "All namespaces"], ...options], namespace);
    update(result, explain && explanationPanel(explanation));
    update(age, misses.value && `as of ${time(misses.updatedAt)}`);
    update(list, fromFeed(misses, missTable));
  }
  return { feeds: [misses, namespaces, explanation], render };
}
