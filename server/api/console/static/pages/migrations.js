// Progress of drains, rebalances and session migrations, and the audit log that records their outcome.
// A plan is the record of one drain or rebalance.

import { call, Feed } from "../api.js";
import { isStandalone, POLL_INTERVAL_MS } from "../cluster.js";
import { badge, el, empty, fromFeed, meter, muted, name, panel, table, update } from "../dom.js";
import { bytes, count, enumName, plural, seconds, time } from "../format.js";
import { migrationMeter, ownerText, rateAndTimeLeft, sessionLink, STANDALONE_TEXT } from "./sessions.js";

const MAX_MIGRATIONS = 100;
const AUDIT_RECORDS = 30;

const PLAN_TONES = { running: "busy", paused: "warn", done: "good", failed: "bad" };

/** Returns a feed of plans, the running ones first and then the newest. */
export function planFeed(includeEnded) {
  async function load() {
    const { plans } = await call("AdminService/ListPlans", { includeEnded });
    return plans.reverse().sort((a, b) => (a.record.endedUnixMs > 0) - (b.record.endedUnixMs > 0));
  }
  return new Feed(load, { intervalMs: POLL_INTERVAL_MS });
}

/** Shows a progress bar for a plan that reports live progress, and otherwise the bytes that it copied. */
function planProgress({ record, live }) {
  if (!live) {
    const left = record.remainingSessions > 0 && muted(` · ${plural(record.remainingSessions, "session")} left`);
    return [`${bytes(record.copiedBytes)} copied`, left];
  }

  // A plan can take several rounds of copying. live.bytes covers only the current round, while
  // live.doneBytes covers all of them, so after the first round the total is estimated.
  const done = Number(live.doneBytes);
  const estimate = record.round > 1 ? done + live.bytesPerSecond * seconds(live.timeRemaining) : 0;
  const total = Math.max(done, live.bytes, estimate);
  return meter([`${bytes(done)} of ${bytes(total)}`, rateAndTimeLeft(live)], [done / total, "busy"]);
}

export function planTable(plans) {
  const state = (plan) => enumName(plan.record.state, "PLAN_STATE");
  return table(
    plans,
    [
      ["Plan", (plan) => el("strong", plan.record.kind === "PLAN_KIND_DRAIN" ? `Drain ${plan.nodeName}` : "Rebalance")],
      ["State", (plan) => badge(state(plan), PLAN_TONES[state(plan)])],
      ["Progress", planProgress, "third"],
      ["Sessions moved", (plan) => count(plan.record.migratedSessions), "number"],
      ["Activity", (plan) => el("bdi.muted", plan.record.reason || plan.live?.activity), "wrap"],
      ["Started", (plan) => time(Number(plan.record.startedUnixMs)), "number"],
    ],
    "No drain or rebalance has run.",
  );
}

/** Lists the migrating sessions. A frozen session is in the last step of its migration, so it comes first. */
async function loadMigrations() {
  const list = (state) => call("SessionsService/ListSessions", { state, usage: true, pageSize: MAX_MIGRATIONS });
  const [copying, frozen] = await Promise.all([list("SESSION_STATE_MIGRATING"), list("SESSION_STATE_FROZEN")]);
  return { sessions: [...frozen.sessions, ...copying.sessions], total: frozen.totalSize + copying.totalSize };
}

function migrationTable({ sessions, total }) {
  return [
    table(
      sessions,
      [
        ["Session", sessionLink],
        ["Tenant", (s) => name(s.tenant)],
        ["Nodes", ownerText],
        ["Tokens", (s) => count(s.tokens), "number"],
        ["Progress", migrationMeter, "third"],
      ],
      "No session is migrating.",
    ),
    total > sessions.length && empty(`${count(total - sessions.length)} more are not shown.`),
  ];
}

function auditTable({ records }) {
  return table(
    records.toReversed(),
    [
      ["Time", (record) => time(Number(record.unixMs))],
      ["Action", (record) => record.action],
      ["Subject", (record) => name(record.subject)],
      ["Outcome", (record) => el("bdi.muted", record.outcome), "wrap"],
      ["Requested by", (record) => name(record.requester)],
    ],
    "The audit log is empty.",
  );
}

export function migrationsPage(root) {
  const plans = planFeed(true);
  const migrations = new Feed(loadMigrations, { intervalMs: POLL_INTERVAL_MS });
  const audit = new Feed(() => call("AdminService/ListAudit", { limit: AUDIT_RECORDS }), {
    intervalMs: POLL_INTERVAL_MS,
  });
  const feeds = [plans, migrations, audit];

  function render() {
    if (isStandalone()) {
      feeds.forEach((feed) => feed.stop());
      update(root, panel("Migrations", empty(STANDALONE_TEXT)));
      return;
    }
    update(
      root,
      panel("Drains and rebalances", fromFeed(plans, planTable)),
      panel("Migrating sessions", fromFeed(migrations, migrationTable)),
      panel(["Recent changes", muted("from the audit log")], fromFeed(audit, auditTable)),
    );
  }
  return { feeds, render };
}
