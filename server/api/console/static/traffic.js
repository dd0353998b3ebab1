// Turns the nodes' counters into rates. The history exists only in this tab.

import { seconds, sum } from "./format.js";

const HISTORY_SECONDS = 600;
const RECENT_SECONDS = 60;

// A longer pause between two polls is drawn as a gap.
const MAX_STEP_SECONDS = 15;

/**
 * One entry per poll, oldest first. `at` is the Unix time in seconds, `intervalSeconds` the time since the
 * previous poll, and `deltas` the increase of each counter in that time. `deltas` is undefined for a gap.
 */
export const samples = [];

/** The time of the previous poll, and each node's counters at that time. */
let previous = { at: 0, byNode: new Map() };

/**
 * Flattens a CacheUsage into numbers. `tokens` counts the requested tokens, and `hits` and the per-tier
 * fields count those that hit. Waits are in seconds.
 */
export function usageCounters(usage) {
  const wait = (cause) => seconds(usage?.readWait?.[cause]) + seconds(usage?.writeWait?.[cause]);
  const number = (field) => Number(usage?.[field] ?? 0);
  const hits = {
    hbm: number("hbmHitTokens"),
    ram: number("ramHitTokens"),
    nvme: number("nvmeHitTokens"),
    peers: number("peerHitTokens"),
    store: number("storeHitTokens"),
  };
  return {
    ...hits,
    hits: sum(Object.values(hits), (tokens) => tokens),
    tokens: number("requestedTokens"),
    evictedTokens: number("evictedTokens"),
    readBytes: number("readBytes"),
    writtenBytes: number("writtenBytes"),
    queueWait: wait("queue"),
    diskWait: wait("disk"),
    networkWait: wait("network"),
    deviceWait: wait("device"),
  };
}

/** Adds factor times each number in counters to total, and returns total. Both are objects or arrays. */
export function accumulate(total, counters, factor = 1) {
  for (const [key, value] of Object.entries(counters)) {
    total[key] = (total[key] ?? 0) + factor * value;
  }
  return total;
}

/**
 * Adds a sample from a list of NodeStatus. In its deltas, `usage` sums usageCounters over all nodes
 * and `byNode` has them per node. `bucketCounts` and `bounds` are the counts and upper bounds of the
 * fetch latency histogram.
 */
export function recordTraffic(nodes) {
  const at = Date.now() / 1000;
  const deltas = { usage: usageCounters(), bucketCounts: [], bounds: [], byNode: new Map() };
  const byNode = new Map();

  // Counters reset when a node restarts, which changes its incarnation. Skip such a node once.
  for (const { node, incarnation, traffic } of nodes.filter((node) => node.traffic)) {
    const now = {
      incarnation,
      usage: usageCounters(traffic.usage),
      bucketCounts: traffic.fetchLatency.map((b) => Number(b.calls)),
    };
    byNode.set(node, now);

    const before = previous.byNode.get(node);
    if (before?.incarnation === incarnation) {
      deltas.byNode.set(node, accumulate({ ...now.usage }, before.usage, -1));
      accumulate(deltas.usage, deltas.byNode.get(node));
      accumulate(deltas.bucketCounts, accumulate([...now.bucketCounts], before.bucketCounts, -1));
      traffic.fetchLatency.forEach((bucket, i) => (deltas.bounds[i] = bucket.maxSeconds));
    }
  }

  const intervalSeconds = at - previous.at;
  const isGap = intervalSeconds <= 0 || intervalSeconds > MAX_STEP_SECONDS || deltas.byNode.size === 0;
  if (intervalSeconds < 0) {
    samples.length = 0; // the clock was set back
  }
  samples.push({ at, intervalSeconds, deltas: isGap ? undefined : deltas });
  const firstKept = samples.findIndex((sample) => sample.at > at - HISTORY_SECONDS);
  samples.splice(0, firstKept);
  previous = { at, byNode };
}

/** Returns the deltas of the last minute, for the cluster or for the usage of one node. */
export function recentDeltas(nodeID) {
  const total = { usage: usageCounters(), bucketCounts: [], bounds: [], intervalSeconds: 0 };
  for (const { deltas, intervalSeconds } of samples.filter((s) => s.deltas && s.at > previous.at - RECENT_SECONDS)) {
    accumulate(total.usage, nodeID ? (deltas.byNode.get(nodeID) ?? {}) : deltas.usage);
    accumulate(total.bucketCounts, deltas.bucketCounts);
    Object.assign(total.bounds, deltas.bounds);
    total.intervalSeconds += intervalSeconds;
  }
  return total;
}

/** Describes the time that a result of recentDeltas covers. It is short after the page opens, or after a gap. */
export function recentPeriod({ intervalSeconds }) {
  if (intervalSeconds === 0) {
    return "no samples yet";
  }
  return intervalSeconds >= RECENT_SECONDS ? "last minute" : `last ${Math.ceil(intervalSeconds)} s`;
}

/** Estimates a quantile of the fetch latency in seconds, as Prometheus does. It is NaN without calls. */
export function latencyQuantile({ bucketCounts, bounds }, quantile) {
  let rank = quantile * sum(bucketCounts, (n) => n);
  for (const [i, n] of bucketCounts.entries()) {
    if (n > 0 && rank <= n) {
      const lower = bounds[i - 1] ?? 0;
      return lower + ((bounds[i] - lower) * rank) / n;
    }
    rank -= n;
  }
  return NaN;
}
