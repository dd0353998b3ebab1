// The Sessions page: a paginated list of sessions, and the block locations of a single session.

import { call, Feed } from "../api.js";
import { isDown, isStandalone, nodes, POLL_INTERVAL_MS } from "../cluster.js";
import {
  badge,
  el,
  empty,
  fromFeed,
  link,
  meter,
  muted,
  name,
  pageURL,
  panel,
  setOptions,
  table,
  update,
} from "../dom.js";
import { bytes, count, duration, enumName, NONE, seconds, shortID, sum, TIER_NAMES, time } from "../format.js";

const PAGE_SIZE = 50;
const SEARCH_DELAY_MS = 200;
const MAX_RUNS = 500; // a run is a range of consecutive blocks with the same locations

// The list is polled slowly, because each session's owner node scans its blocks to report their usage.
const LIST_INTERVAL_MS = 5000;

export const STANDALONE_TEXT = "This node is standalone. Sessions, migrations and drains need a cluster.";

export const sessionLink = (s) => link("sessions", { tenant: s.tenant, session: s.session }, name(s.session));

// The directory marks a node as down only after a delay, and never without a quorum.
const ownerIsDown = (s) => !s.ownerUp || nodes.value?.some((node) => node.node === s.owner && isDown(node));

function stateBadge(s) {
  if (ownerIsDown(s)) {
    return badge("owner down", "bad");
  }
  return badge(enumName(s.state, "SESSION_STATE"), s.state === "SESSION_STATE_ACTIVE" ? "good" : "busy");
}

export const ownerText = (s) => (s.targetName ? `${s.ownerName} → ${s.targetName}` : s.ownerName);

/** Shows which of the owner's tiers hold the session's blocks. */
function placement(s) {
  const blocks = sum(s.ownerUsage, (amount) => amount.blocks) + Number(s.absentBlocks);
  if (blocks === 0) {
    return muted(s.blocks > 0 ? "unknown" : "empty");
  }

  const parts = s.ownerUsage.map((amount) => `${TIER_NAMES[amount.tier]} ${bytes(amount.bytes)}`);
  if (s.absentBlocks > 0) {
    parts.push(`${count(s.absentBlocks)} of ${count(blocks)} blocks absent`);
  }
  return meter(parts.join(" · "), ...s.ownerUsage.map((amount) => [amount.blocks / blocks, amount.tier]));
}

export function migrationMeter({ migration: m }) {
  if (!m) {
    return muted("no progress reported");
  }
  const total = Number(m.sentBytes) + Number(m.remainingBytes);
  const label = [`${m.state}: ${bytes(m.sentBytes)} of ${bytes(total)}`, rateAndTimeLeft(m)];
  return meter(label, [m.sentBytes / total, "busy"]);
}

/** Describes the throughput and remaining time of a migration or a plan. */
export function rateAndTimeLeft({ bytesPerSecond, timeRemaining }) {
  const left = Math.ceil(seconds(timeRemaining));
  return muted(bytesPerSecond > 0 && ` · ${bytes(bytesPerSecond)}/s`, left > 0 && ` · ${duration(left)} left`);
}

const idleTime = (s) => duration(Math.round(seconds(s.idle)));

/** Shows the properties of one session and the locations of its blocks. */
function sessionDetails({ session: s, ranges }) {
  const facts = [
    ["Tenant", name(s.tenant)],
    ["Model", name(s.model)],
    ["Namespace", el("code", shortID(s.namespaceId))],
    ["State", [stateBadge(s), s.pinned && badge(s.pinnedUntil ? "pinned temporarily" : "pinned")]],
    ["Owner", ownerText(s)],
    ["Backup of its hashes", s.backupName || NONE],
    ["Length", `${count(s.tokens)} tokens in ${count(s.blocks)} blocks`],
    ["Opened", s.opened ? time(s.opened) : NONE],
    ["Idle", idleTime(s)],
    ["Migrations and takeovers", count(s.migrations)],
    ["On the owner", placement(s)],
    s.targetName && ["Migration", migrationMeter(s)],
  ];

  const range = (run) => `${count(run.firstBlock)} to ${count(Number(run.firstBlock) + Number(run.blocks) - 1)}`;
  const explain = (run) => link("misses", { tenant: s.tenant, session: s.session, block: run.firstBlock }, "Explain");
  return [
    el(
      "dl",
      facts.filter(Boolean).map(([term, value]) => el("div", el("dt", term), el("dd", value))),
    ),
    el("h3", "Block locations"),
    table(
      ranges.slice(0, MAX_RUNS),
      [
        ["Blocks", range],
        [
          "Stored on",
          (run) => (run.locations.length > 0 ? run.locations.map((l) => badge(l)) : badge("no node", "warn")),
        ],
        ["", explain, "number"],
      ],
      "The session has no blocks.",
    ),
    ranges.length > MAX_RUNS && empty(`The first ${MAX_RUNS} of ${count(ranges.length)} ranges are shown.`),
  ];
}

/** The page of a single session. */
function sessionPage(root, { tenant, session }) {
  const request = { tenant, session, usage: true, placement: true };
  const details = new Feed(() => call("SessionsService/GetSession", request), { intervalMs: POLL_INTERVAL_MS });
  const render = () =>
    update(
      root,
      el("p", link("sessions", {}, "← All sessions")),
      panel(["Session", name(session)], fromFeed(details, sessionDetails)),
    );
  return { feeds: [details], render };
}

function sessionTable({ sessions }, isFiltered) {
  return table(
    sessions,
    [
      ["Session", sessionLink],
      ["Tenant", (s) => name(s.tenant)],
      ["Model", (s) => name(s.model)],
      ["State", stateBadge],
      ["Owner", ownerText],
      ["Tokens", (s) => count(s.tokens), "number"],
      ["Placement on the owner", placement],
      ["Idle", idleTime, "number"],
    ],
    isFiltered ? "No session matches." : "There are no sessions.",
  );
}

/** The searchable list of sessions, PAGE_SIZE at a time. */
function listPage(root, params) {
  const filter = { search: params.search ?? "", node: params.node ?? "", tenant: params.tenant ?? "" };
  let pageTokens = [""]; // the token of each page up to the current one, for Previous
  const request = () => ({ ...filter, usage: true, pageSize: PAGE_SIZE, pageToken: pageTokens.at(-1) });
  const list = new Feed(() => call("SessionsService/ListSessions", request()), { intervalMs: LIST_INTERVAL_MS });

  function setFilter(change) {
    Object.assign(filter, change);
    history.replaceState(null, "", pageURL("sessions", filter));
    goToPage([""]);
  }
  function goToPage(tokens) {
    pageTokens = tokens;
    list.restart();
  }

  const hint = "Search by name or tenant";
  const search = el("input", {
    id: "search",
    type: "search",
    placeholder: hint,
    "aria-label": hint,
    value: filter.search,
  });
  const owner = el("select", { id: "owner", "aria-label": "Owner" });
  const position = el("span.muted.push");
  const previous = el("button", { id: "previous" }, "Previous");
  const next = el("button", { id: "next" }, "Next");
  const results = el("div");
  const toolbar = el("div.toolbar", search, owner, position, previous, next);
  const scope = filter.tenant && [muted("of tenant"), name(filter.tenant), link("sessions", {}, "Show all")];
  root.append(panel(["Sessions", scope], toolbar, results));

  let searchTimer;
  search.addEventListener("input", () => {
    clearTimeout(searchTimer);
    searchTimer = setTimeout(() => setFilter({ search: search.value.trim() }), SEARCH_DELAY_MS);
  });
  owner.addEventListener("change", () => setFilter({ node: owner.value }));
  previous.addEventListener("click", () => goToPage(pageTokens.slice(0, -1)));
  next.addEventListener("click", () => goToPage([...pageTokens, list.value.nextPageToken]));

  function render() {
    toolbar.hidden = isStandalone();
    if (isStandalone()) {
      list.stop();
      update(results, empty(STANDALONE_TEXT));
      return;
    }

    const owners = (nodes.value ?? []).map((node) => [node.name, node.name]);
    setOptions(owner, [["", "All nodes"], ...owners], filter.node);
    previous.disabled = pageTokens.length === 1;
    next.disabled = !list.value?.nextPageToken;

    const skipped = (pageTokens.length - 1) * PAGE_SIZE;
    const shown = list.value?.sessions.length;
    update(
      position,
      shown > 0 && `${count(skipped + 1)} to ${count(skipped + shown)} of ${count(list.value.totalSize)}`,
    );
    update(
      results,
      fromFeed(list, (page) => sessionTable(page, Object.values(filter).some(Boolean))),
    );
  }
  return { feeds: [list], render, close: () => clearTimeout(searchTimer) };
}

export const sessionsPage = (root, params) => (params.session ? sessionPage : listPage)(root, params);
