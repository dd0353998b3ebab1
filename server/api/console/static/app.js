// The frame around the pages: navigation, sign-in and the banners that show on every page.
//
// A page is a function that takes its root element and the parameters in its address. It returns the
// feeds (see Feed in api.js) to poll while it is open, and a function that renders their values.

import { events, PAUSED, token } from "./api.js";
import * as cluster from "./cluster.js";
import { badge, el, muted, pageURL, update } from "./dom.js";
import { time } from "./format.js";
import { migrationsPage } from "./pages/migrations.js";
import { missesPage } from "./pages/misses.js";
import { modelsPage } from "./pages/models.js";
import { nodesPage } from "./pages/nodes.js";
import { overviewPage } from "./pages/overview.js";
import { sessionsPage } from "./pages/sessions.js";

const PAGES = [
  { path: "", title: "Overview", open: overviewPage },
  { path: "nodes", title: "Nodes", open: nodesPage },
  { path: "models", title: "Models and tenants", open: modelsPage },
  { path: "sessions", title: "Sessions", open: sessionsPage },
  { path: "migrations", title: "Migrations", open: migrationsPage },
  { path: "misses", title: "Misses", open: missesPage },
];

const byID = (id) => document.getElementById(id);

let page; // undefined while signed out

/** Stops the current page's feeds and removes its content. */
function closePage() {
  page?.feeds.forEach((feed) => feed.stop());
  page?.close?.();
  page = undefined;
  byID("page").replaceChildren();
}

/** Opens the page that the address names, such as #/sessions?tenant=a. */
function openPage() {
  const [, path, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/);
  const current = PAGES.find((p) => p.path === path) ?? PAGES[0];
  document.title = `${current.title} · kvtier`;
  update(
    byID("nav"),
    PAGES.map((p) => el("a", { href: pageURL(p.path), "aria-current": p === current }, p.title)),
  );

  closePage();
  page = current.open(byID("page"), Object.fromEntries(new URLSearchParams(query)));
  page.feeds.forEach((feed) => feed.refresh());
  render();
}

const banner = (tone, title, text) => el(`p.banner.${tone}`, el("strong", title), " ", text);

/** Returns the warnings about a lost connection, a lost quorum and nodes that are down. */
function banners() {
  const { nodes } = cluster;
  if (nodes.problem === PAUSED) {
    return banner("warn", "Paused.", `The data below is from ${time(nodes.updatedAt)}.`);
  }
  if (nodes.problem) {
    const age = nodes.updatedAt ? `The data below is from ${time(nodes.updatedAt)} and is not live. ` : "";
    return banner("bad", "Connection lost:", `${nodes.problem}. ${age}Retrying; another node's console may work.`);
  }

  const down = (nodes.value ?? []).filter(cluster.isDown).map((node) => node.name);
  const subject = down.length > 1 ? `Nodes ${down.join(", ")} are` : `Node ${down[0]} is`;
  return [
    cluster.quorumLost() &&
      banner(
        "bad",
        "Quorum lost.",
        "Cached blocks are still served, but sessions cannot open or move, and their records may be out of date.",
      ),
    down.length > 0 &&
      banner("bad", `${subject} down or unreachable.`, "Totals and charts cover only the nodes that respond."),
  ];
}

/** Redraws the frame and the current page from the latest values of the feeds. */
function render() {
  if (!page) {
    return;
  }

  const self = cluster.nodes.value?.find((node) => node.self);
  update(
    byID("identity"),
    self && [
      badge(...cluster.clusterState()),
      muted(`via ${self.name}, signed in ${token.get() ? "with" : "without"} a token`),
    ],
  );
  update(byID("banners"), banners());
  byID("page").classList.toggle("offline", Boolean(cluster.nodes.problem));
  page.render();
}

/** Removes all data from the screen, and asks for a token or for a certificate. */
function showSignIn(reason) {
  if (!page) {
    return;
  }
  closePage();
  [cluster.nodes, cluster.status, cluster.health].forEach((feed) => feed.stop());
  ["nav", "identity", "banners"].forEach((id) => byID(id).replaceChildren());

  // No token can replace the certificate. The words are those of denyWithoutCertificate in server/auth.
  if (reason.includes("this node requires a client certificate")) {
    byID("certificate-denial").textContent = `Not signed in: ${reason}.`;
    byID("needs-certificate").hidden = false;
    return;
  }

  byID("denial").textContent = `${token.get() ? "The token was rejected" : "Not signed in"}: ${reason}.`;
  byID("denial").className = token.get() ? "note" : "muted";
  token.clear();
  byID("sign-out").hidden = true;
  byID("sign-in").hidden = false;
  byID("token").focus();
}

/** Accepts a token from an address that ends in #token=SECRET, and removes it from there. */
function takeTokenFromAddress() {
  const secret = new URLSearchParams(location.hash.slice(1)).get("token");
  if (!secret || !/^[ -~]+$/.test(secret)) {
    return false;
  }
  token.set(secret);
  history.replaceState(null, "", pageURL(""));
  return true;
}

// Changing credentials reloads the document, which discards all data fetched with the old token.
byID("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  token.set(byID("token").value.trim());
  location.reload();
});
byID("sign-out").addEventListener("click", () => {
  token.clear();
  location.reload();
});
window.addEventListener("hashchange", () => {
  if (takeTokenFromAddress()) {
    location.reload();
  } else if (page) {
    openPage();
  }
});
events.addEventListener("change", render);
events.addEventListener("denied", (event) => showSignIn(event.detail));

takeTokenFromAddress();
byID("sign-out").hidden = !token.get();
cluster.nodes.refresh();
openPage();
