// Tier usage per node, device and disk.

import { isResponding, nodes, nodeState } from "../cluster.js";
import { badge, el, empty, fromFeed, link, meter, muted, note, panel, table, update } from "../dom.js";
import { bytes, count, NONE, plural, TIER_NAMES } from "../format.js";

const STATE_TONES = { ready: "good", growing: "busy", loading: "busy", bypass: "warn", failed: "bad" };

/** Shows how much of its budget a tier, device or disk fills with pages. */
export function usageMeter(usage, tier) {
  const label = [bytes(usage.pageBytes), muted(` of ${bytes(usage.budgetBytes)}`)];
  return meter(label, [usage.pageBytes / usage.budgetBytes, tier]);
}

/** Returns the node's Raft role, or "" if it is not a voter. */
export const role = (node) => (node.leader ? "leader" : node.voter ? "voter" : "");

/** Shows the state of a tier, device or disk, with its loading progress and any problem. */
function stateCell({ usage }) {
  const progress = usage.state === "loading" ? ` ${Math.round(100 * usage.loadedFraction)}%` : "";
  return [badge(usage.state + progress, STATE_TONES[usage.state]), usage.problem && el("div.muted", usage.problem)];
}

function tierDetails(tier) {
  return [
    `${count(tier.hitBlocks)} hits`,
    `${count(tier.evictedBlocks)} evictions`,
    tier.leasedBytes > 0 && `${bytes(tier.leasedBytes)} leased`,
    tier.queueLength > 0 && `${count(tier.queueLength)} queued`,
    tier.droppedWritebacks > 0 && `${plural(tier.droppedWritebacks, "write-back")} dropped`,
    tier.corruptPages > 0 && plural(tier.corruptPages, "corrupt page"),
    tier.pool?.spilledBytes > 0 && `${bytes(tier.pool.spilledBytes)} spilled to peers`,
    tier.pool?.refusedBytes > 0 && `${bytes(tier.pool.refusedBytes)} refused by peers`,
    tier.pool?.receivedBytes > 0 && `${bytes(tier.pool.receivedBytes)} received from peers`,
    tier.pool?.duplicateBytes > 0 && `${bytes(tier.pool.duplicateBytes)} of duplicates given up`,
  ];
}

function diskDetails(disk) {
  return [
    `${bytes(disk.readBytes)} read`,
    `${bytes(disk.writtenBytes)} written`,
    disk.writeBudgetBytes > 0 && `${bytes(disk.writeBudgetSpentBytes)} of ${bytes(disk.writeBudgetBytes)} daily writes`,
    disk.queuedPages > 0 && `${plural(disk.queuedPages, "page")} queued`,
    disk.ioErrors > 0 && plural(disk.ioErrors, "I/O error"),
  ];
}

/** Returns a row for each tier, followed by rows for its devices or disks. */
function storageRows(node) {
  return node.tiers.flatMap((usage) => {
    const { tier } = usage;
    return [
      { label: el("strong", TIER_NAMES[tier]), tier, usage, details: tierDetails(usage) },
      ...usage.devices.map((device) => ({ label: el("code.part", device.device), tier, usage: device, details: [] })),
      ...usage.disks.map((disk) => ({
        label: el("code.part", disk.path),
        tier,
        usage: disk,
        details: diskDetails(disk),
      })),
    ];
  });
}

function objectStoreSummary(store) {
  const facts = [
    store.url,
    store.epoch > 0 ? `epoch ${store.epoch}` : "not in use",
    `${bytes(store.usedBytes)} of ${bytes(store.budgetBytes)}`,
    `${bytes(store.readBytes)} loaded`,
    `${bytes(store.uploadedBytes)} uploaded`,
    store.queuedBlocks > 0 && `${plural(store.queuedBlocks, "block")} queued`,
    store.skippedBlocks > 0 && `${plural(store.skippedBlocks, "block")} skipped`,
    store.badPacks > 0 && plural(store.badPacks, "bad pack"),
  ];
  return el("p", el("strong", "Object store "), muted(facts.filter(Boolean).join(" · ")));
}

function nodePanel(node) {
  const facts = [
    role(node),
    node.peerAddress,
    node.version,
    isResponding(node) && plural(node.traffic.attachments, "engine"),
  ];
  const title = [node.name, badge(...nodeState(node)), muted(facts.filter(Boolean).join(" · "))];
  if (!isResponding(node)) {
    return panel(title, empty("This node does not respond, so its usage is unknown."));
  }

  return panel(
    title,
    [...new Set([node.notReady, ...node.problems])].filter(Boolean).map((problem) => note(problem)),
    table(storageRows(node), [
      ["Storage", (row) => row.label, "third"],
      ["State", stateCell],
      ["Usage", (row) => usageMeter(row.usage, row.tier)],
      ["Pages", (row) => count(row.usage.pages), "number"],
      ["Activity since startup", (row) => muted(row.details.filter(Boolean).join(" · ") || NONE), "third"],
    ]),
    node.objectStore && objectStoreSummary(node.objectStore),
  );
}

export function nodesPage(root, params) {
  function renderNodes(all) {
    const shown = all.filter((node) => !params.node || node.name === params.node);
    return [params.node && el("p", link("nodes", {}, "← All nodes")), shown.map(nodePanel)];
  }
  return { feeds: [], render: () => update(root, fromFeed(nodes, renderNodes)) };
}
