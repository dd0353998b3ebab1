// The Models page: the hit rate of each model, and the storage used by each tenant and namespace.

import { call, Feed } from "../api.js";
import { isDown, nodes } from "../cluster.js";
import { badge, el, empty, fromFeed, link, meter, missingNodes, muted, name, panel, table, update } from "../dom.js";
import { base64ToHex, bytes, compact, count, duration, NONE, percent, shortID } from "../format.js";
import { accumulate, usageCounters } from "../traffic.js";

// Each of these calls makes every node scan its index.
const STORAGE_INTERVAL_MS = 30_000;

const MAX_MODELS = 200;

/** Sums the nodes' counters by tenant and model, busiest first. */
function modelTotals(all) {
  const totals = new Map();
  for (const { tenant, model, usage } of all.flatMap((node) => node.traffic?.models ?? [])) {
    const key = `${tenant}/${model}`; // a tenant's name has no slash
    const total = totals.get(key) ?? { tenant, model, usage: {}, missed: {} };
    accumulate(total.usage, usageCounters(usage));
    accumulate(total.missed, usage?.missedTokens ?? {});
    totals.set(key, total);
  }
  return [...totals.values()].sort((a, b) => b.usage.tokens - a.usage.tokens);
}

/** Shows a model's hit rate as a bar with one segment per tier. */
function hitMeter({ usage }) {
  const tiers = [
    ["hbm", "TIER_HBM"],
    ["ram", "TIER_RAM"],
    ["nvme", "TIER_NVME"],
    ["peers", "TIER_REMOTE"],
    ["store", "store"],
  ];
  return meter(
    percent(usage.hits / usage.tokens),
    ...tiers.map(([counter, tier]) => [usage[counter] / usage.tokens, tier]),
  );
}

/** Lists a model's miss reasons with their share of its tokens, largest first. */
function missReasons({ usage, missed }) {
  const reasons = Object.entries(missed)
    .filter(([, tokens]) => tokens > 0)
    .sort((a, b) => b[1] - a[1]);
  return muted(
    reasons.map(([reason, n]) => `${reason.replaceAll("_", " ")} ${percent(n / usage.tokens)}`).join(", ") || NONE,
  );
}

/** Gives the share of a model's missed tokens that their nodes remember evicting. */
function evictedShare({ usage }) {
  if (!usage.evictedTokens) return "";
  return `at least ${percent(usage.evictedTokens / (usage.tokens - usage.hits))} of the misses were evicted`;
}

function modelTable(all) {
  const models = modelTotals(all);
  const legend = [
    ["HBM", "TIER_HBM"],
    ["RAM", "TIER_RAM"],
    ["NVMe", "TIER_NVME"],
    ["Peers", "TIER_REMOTE"],
  ];
  return [
    missingNodes(all.filter(isDown).map((node) => node.name)),
    table(
      models.slice(0, MAX_MODELS),
      [
        ["Model", (m) => name(m.model), "wrap-name"],
        ["Tenant", (m) => name(m.tenant), "wrap-name"],
        ["Prompt tokens", (m) => compact(m.usage.tokens), "number"],
        [["Hit rate", legend.map(([title, tier]) => el(`span.key.${tier}`, title))], hitMeter],
        ["Misses", (m) => el("div", missReasons(m), el("div", evictedShare(m))), "wrap"],
        ["Prefill saved", (m) => `${compact(m.usage.hits)} tokens`, "number"],
        ["Read", (m) => bytes(m.usage.readBytes), "number"],
        ["Written", (m) => bytes(m.usage.writtenBytes), "number"],
      ],
      "No engine has used the cache yet.",
    ),
    models.length > MAX_MODELS && empty(`The busiest ${MAX_MODELS} of ${count(models.length)} models are shown.`),
  ];
}

const STORAGE_COLUMNS = [
  ["Blocks", ({ usage }) => count(usage.blocks), "number"],
  ["HBM", ({ usage }) => bytes(usage.hbmBytes), "number"],
  ["RAM", ({ usage }) => bytes(usage.ramBytes), "number"],
  ["NVMe", ({ usage }) => bytes(usage.nvmeBytes), "number"],
];

/** Lists a tenant's quotas. A tenant without any gets a fair share of each tier. */
function quotas(tenant) {
  const all = [
    ["HBM", tenant.hbmQuotaBytes],
    ["RAM", tenant.ramQuotaBytes],
    ["NVMe", tenant.nvmeQuotaBytes],
  ];
  return muted(
    all
      .filter(([, n]) => n > 0)
      .map(([tier, n]) => `${tier} ${bytes(n)}`)
      .concat(tenant.maxAgeSeconds > 0 ? [`maximum age ${duration(tenant.maxAgeSeconds)}`] : [])
      .concat(tenant.ramOnly ? ["RAM only"] : [])
      .join(", ") || "fair share",
  );
}

function tenantTable({ tenants, unreachableNodes }) {
  return [
    missingNodes(unreachableNodes),
    table(tenants, [
      ["Tenant", (t) => [name(t.name), !t.configured && [" ", badge("not configured", "warn")]]],
      ["Quota per node", quotas],
      ...STORAGE_COLUMNS,
      ["Sessions", (t) => link("sessions", { tenant: t.name }, count(t.usage.sessions)), "number"],
    ]),
  ];
}

function namespaceTable({ namespaces, unreachableNodes, truncated }) {
  return [
    missingNodes(unreachableNodes),
    table(
      namespaces,
      [
        ["Model", (ns) => name(ns.model)],
        ["Tenant", (ns) => name(ns.tenant)],
        ["Namespace", (ns) => el("code", shortID(ns.namespaceId))],
        ["Block size", (ns) => `${count(ns.blockTokens)} tokens, ${bytes(ns.blockBytes)}`],
        ...STORAGE_COLUMNS,
        ["Sessions", (ns) => count(ns.usage.sessions), "number"],
        ["", (ns) => link("misses", { namespace: base64ToHex(ns.namespaceId) }, "Misses"), "number"],
      ],
      "No engine has registered a model yet.",
    ),
    truncated && empty("Only the largest namespaces are shown."),
  ];
}

export function modelsPage(root) {
  const tenants = new Feed(() => call("AdminService/ListTenants"), { intervalMs: STORAGE_INTERVAL_MS });
  const namespaces = new Feed(() => call("AdminService/ListNamespaces"), { intervalMs: STORAGE_INTERVAL_MS });
  const stored = muted(`stored on all nodes, updated every ${STORAGE_INTERVAL_MS / 1000} s`);
  const render = () =>
    update(
      root,
      panel(["Models", muted("since each node started")], fromFeed(nodes, modelTable)),
      panel(["Tenants", stored.cloneNode(true)], fromFeed(tenants, tenantTable)),
      panel(["Namespaces", stored.cloneNode(true)], fromFeed(namespaces, namespaceTable)),
    );
  return { feeds: [tenants, namespaces], render };
}
