// The state of the cluster, which is polled on every page. A tone is the color class of a badge; see dom.js.

import { call, Feed } from "./api.js";
import { recordTraffic } from "./traffic.js";

/** The polling interval for inexpensive requests. */
export const POLL_INTERVAL_MS = 2000;

/** The serving node's own status. */
export const status = new Feed(() => call("AdminService/GetStatus"), { intervalMs: 10_000 });

/** A health check commits a Raft entry, so it is polled rarely, and refreshed when a node's state changes. */
export const health = new Feed(() => call("AdminService/GetHealth"), { intervalMs: 10_000 });

/** The nodes' states at the previous poll, as JSON. */
let lastStates;

/**
 * The status of every node. It feeds the traffic charts, and refreshes the feeds above when a node's
 * state changes.
 */
export const nodes = new Feed(async () => (await call("AdminService/ListNodes")).nodes, {
  intervalMs: POLL_INTERVAL_MS,
  staleAfterMs: 5000,
  onValue(all) {
    recordTraffic(all);

    const states = JSON.stringify(all.map((node) => [nodeState(node), node.leader, node.incarnation]));
    if (states !== lastStates || nodes.problem) {
      lastStates = states;
      status.refresh();
      health.refresh();
    }
  },
});

/** A node's status includes its traffic only if the node answered the request. */
export const isResponding = (node) => Boolean(node.traffic);

/** A drained node may be stopped. Any other node that does not respond is a failure. */
export const isDown = (node) => !isResponding(node) && !node.drained;

export const isStandalone = () =>
  status.value !== undefined && !status.value.cluster && status.value.state !== "joining";

/** Returns a word for the node's state, and its tone. */
export function nodeState(node) {
  if (isDown(node)) {
    return [node.inGossip && node.state !== "down" ? "no response" : "down", "bad"];
  }
  if (node.drained) {
    return ["drained", ""];
  }
  if (node.state === "draining") {
    return ["draining", "busy"];
  }
  if (node.notReady) {
    return ["not ready", "warn"];
  }
  return node.problems.length > 0 ? ["degraded", "warn"] : ["ready", "good"];
}

/** Returns one line for each problem of the cluster and of its nodes. */
export function problems() {
  const ofNodes = nodes.value.flatMap((node) => node.problems.map((problem) => `${node.name}: ${problem}`));
  return [...(health.live ? health.value.problems : []), ...ofNodes];
}

export const quorumLost = () => health.live && health.value.voters > 0 && !health.value.quorum;

/** Returns a word for the state of the whole cluster, and its tone. */
export function clusterState() {
  if (!nodes.live) {
    return ["Unknown", ""];
  }
  if (quorumLost()) {
    return ["No quorum", "bad"];
  }
  if (nodes.value.some(isDown) || problems().length > 0) {
    return ["Degraded", "warn"];
  }
  return health.live ? ["Healthy", "good"] : ["Checking…", ""];
}
