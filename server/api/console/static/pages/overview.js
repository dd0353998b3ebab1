// Cluster health, traffic and a summary of each node.

import { Chart, SCALES } from "../chart.js";
import * as cluster from "../cluster.js";
import { badge, el, fromFeed, link, muted, note, panel, table, update } from "../dom.js";
import { bytes, compact, count, duration, NONE, percent, plural, sum, TIER_NAMES } from "../format.js";
import { accumulate, latencyQuantile, recentDeltas, recentPeriod, usageCounters } from "../traffic.js";
import { planFeed, planTable } from "./migrations.js";
import { role, usageMeter } from "./nodes.js";

/** hitRate, perSecond and quantile each return a function that computes a chart's value from one sample. */
const hitRate =
  (counter) =>
  ({ usage }) =>
    usage[counter] / usage.tokens;
const perSecond =
  (counter) =>
  ({ usage }, intervalSeconds) =>
    usage[counter] / intervalSeconds;
const quantile = (q) => (deltas) => latencyQuantile(deltas, q);

const CHARTS = [
  {
    title: "Hit rate",
    subtitle: "share of prompt tokens, by tier",
    format: percent,
    formatTick: (fraction) => `${Math.round(100 * fraction)}%`,
    scale: SCALES.fraction,
    series: [
      ["All", "text", hitRate("hits")],
      ["HBM", "hbm", hitRate("hbm")],
      ["RAM", "ram", hitRate("ram")],
      ["NVMe", "nvme", hitRate("nvme")],
      ["Peers", "peers", hitRate("peers")],
      ["Store", "store", hitRate("store")],
    ],
  },
  {
    title: "Fetch latency",
    subtitle: "percentiles over all nodes",
    format: duration,
    scale: SCALES.logarithmic,
    series: [
      ["p50", "ram", quantile(0.5)],
      ["p90", "nvme", quantile(0.9)],
      ["p99", "peers", quantile(0.99)],
    ],
  },
  {
    title: "Engine wait",
    subtitle: "time per second, by cause",
    format: duration,
    series: [
      ["Queue", "ram", perSecond("queueWait")],
      ["Disk", "nvme", perSecond("diskWait")],
      ["Network", "peers", perSecond("networkWait")],
      ["Device", "hbm", perSecond("deviceWait")],
    ],
  },
  {
    title: "Throughput",
    subtitle: "page bytes that engines read and write",
    format: (n) => `${bytes(n)}/s`,
    scale: SCALES.bytes,
    series: [
      ["Read", "ram", perSecond("readBytes")],
      ["Written", "peers", perSecond("writtenBytes")],
    ],
  },
];

/** Returns one of the summary boxes at the top of the page. */
const tile = (label, value, detail, tone = "") =>
  el(`div.tile.${tone}`, muted(label), el("div.value", value), muted(detail));

/** Describes how many voter failures the cluster tolerates, or why that is not known. */
function quorumText() {
  if (cluster.isStandalone()) {
    return "standalone node";
  }
  if (!cluster.health.live) {
    return "quorum not known";
  }

  const { voters, healthyVoters, quorum, failureTolerance } = cluster.health.value;
  if (voters === 0) {
    return "not in a cluster yet";
  }
  return quorum
    ? `tolerates ${plural(failureTolerance, "voter failure")}`
    : `${healthyVoters} of ${voters} voters respond`;
}

function tiles(nodes) {
  const responding = nodes.filter(cluster.isResponding);
  const attachments = sum(responding, (node) => node.traffic.attachments);
  const total = responding.reduce((all, node) => accumulate(all, usageCounters(node.traffic.usage)), usageCounters());
  const recent = recentDeltas();
  const [state, tone] = cluster.clusterState();
  const perSecondRecently = recent.intervalSeconds > 0 ? compact(recent.usage.tokens / recent.intervalSeconds) : NONE;
  const period = recentPeriod(recent);
  return el(
    "div.tiles",
    tile("Cluster", state, quorumText(), tone),
    tile("Nodes responding", `${responding.length} of ${nodes.length}`, plural(attachments, "engine connection")),
    tile("Token hit rate", percent(recent.usage.hits / recent.usage.tokens), period),
    tile("Prompt tokens per second", perSecondRecently, period),
    tile("Fetch latency, p99", duration(latencyQuantile(recent, 0.99)), period),
    tile("Prefill saved since startup", `${compact(total.hits)} tokens`, `of ${compact(total.tokens)} requested`),
  );
}

/** Shows the problems of all nodes, and the warnings of the node that serves the console. */
function problemList() {
  const problems = cluster.problems();
  const warnings = cluster.status.live ? cluster.status.value.warnings : [];
  return [
    cluster.nodes.live && cluster.health.problem && note(`No current health check: ${cluster.health.problem}.`),
    problems.length > 0 &&
      panel(
        "Problems",
        problems.map((problem) => note(problem)),
      ),
    warnings.length > 0 &&
      panel(
        ["Warnings", muted("of the node that serves this page")],
        warnings.map((w) => note(w)),
      ),
  ];
}

function nodeTable(nodes) {
  const tierOf = (node, tier) => node.tiers.find((usage) => usage.tier === tier);
  const tierColumns = Object.entries(TIER_NAMES)
    .filter(([tier]) => nodes.some((node) => tierOf(node, tier)))
    .map(([tier, title]) => [title, (node) => (tierOf(node, tier) ? usageMeter(tierOf(node, tier), tier) : NONE)]);
  const ifResponding = (cell) => (node) => (cluster.isResponding(node) ? cell(node) : NONE);
  const pooledBytes = (node, field) => sum(node.tiers, (usage) => Number(usage.pool?.[field] ?? 0));
  const poolColumns = Object.entries({ spilledBytes: "Spilled to peers", receivedBytes: "Received from peers" })
    .filter(([field]) => nodes.some((node) => pooledBytes(node, field) > 0))
    .map(([field, title]) => [title, ifResponding((node) => bytes(pooledBytes(node, field))), "number"]);

  return table(nodes, [
    ["Node", (node) => [link("nodes", { node: node.name }, node.name), " ", muted(role(node))]],
    ["State", (node) => badge(...cluster.nodeState(node))],
    ...tierColumns,
    ...poolColumns,
    ["Hit rate", ifResponding((node) => percent(hitRate("hits")(recentDeltas(node.node)))), "number"],
    ["Engine connections", ifResponding((node) => count(node.traffic.attachments)), "number"],
  ]);
}

export function overviewPage(root) {
  const plans = planFeed(false);
  const charts = CHARTS.map((options) => new Chart(options));
  const summary = el("div");
  const nodes = el("div");
  root.append(
    summary,
    el(
      "div.charts",
      charts.map((chart) => chart.element),
    ),
    nodes,
  );

  function render() {
    if (cluster.isStandalone()) {
      plans.stop();
    }
    update(
      summary,
      fromFeed(cluster.nodes, (all) => [tiles(all), problemList()]),
      plans.value?.length > 0 && panel("Drains and rebalances", fromFeed(plans, planTable)),
    );
    charts.forEach((chart) => chart.render());
    update(nodes, panel("Nodes", fromFeed(cluster.nodes, nodeTable)));
  }
  return { feeds: [plans], render, close: () => charts.forEach((chart) => chart.close()) };
}
