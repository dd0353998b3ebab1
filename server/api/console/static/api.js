// Calls to the admin API, and Feed, which polls a call and keeps its latest result.

const TOKEN_KEY = "kvtier-token";
const CALL_TIMEOUT_MS = 20_000; // longer than the node's own limit

// The token is not a cookie, so the browser never attaches it to another site's requests.
export const token = {
  get: () => sessionStorage.getItem(TOKEN_KEY),
  set: (value) => sessionStorage.setItem(TOKEN_KEY, value),
  clear: () => sessionStorage.removeItem(TOKEN_KEY),
};

/** Emits "change" when a feed has changed, and "denied", with the reason, when a call is denied. */
export const events = new EventTarget();

/** Calls a method such as "AdminService/ListNodes". Throws an Error with a message for the user. */
export async function call(method, request = {}) {
  const headers = { "Content-Type": "application/json" };
  if (token.get()) {
    headers.Authorization = `Bearer ${token.get()}`;
  }

  let response, body;
  try {
    const signal = AbortSignal.timeout(CALL_TIMEOUT_MS);
    response = await fetch(`api/${method}`, { method: "POST", headers, body: JSON.stringify(request), signal });
    body = await response.json();
  } catch {
    throw new Error(response ? `unexpected response with HTTP status ${response.status}` : "the node does not respond");
  }

  if (response.status === 403) {
    events.dispatchEvent(new CustomEvent("denied", { detail: body.error }));
  }
  if (!response.ok) {
    throw new Error(body.error);
  }
  return body;
}

/** Feed keeps the latest result of a request. It makes no requests while the tab is hidden. */
export class Feed {
  /** The last successful result and its time. */
  value;
  updatedAt;
  /** Why value is missing or out of date. It is "" while value is live or the first request is under way. */
  problem = "";

  #load;
  #options;
  #timer;
  #generation = 0; // incremented to discard the results of earlier requests

  /**
   * @param load returns a promise of the next value
   * @param options.intervalMs pause between requests; without it, the feed does not poll
   * @param options.staleAfterMs how long a request may take before the value counts as out of date
   * @param options.onValue called with each new value
   */
  constructor(load, options = {}) {
    this.#load = load;
    this.#options = { staleAfterMs: 8000, ...options };
  }

  /** Whether there is a value and it is up to date. */
  get live() {
    return this.value !== undefined && !this.problem;
  }

  /** Makes a request now, and then continues polling. */
  async refresh() {
    this.stop();
    const generation = this.#generation;
    const { intervalMs, staleAfterMs, onValue } = this.#options;
    this.#timer = setTimeout(() => this.#report("the node has not responded yet"), staleAfterMs);

    let value;
    let problem = "";
    try {
      value = await this.#load();
    } catch (error) {
      problem = error.message;
    }
    if (generation !== this.#generation) {
      return;
    }

    clearTimeout(this.#timer);
    if (intervalMs) {
      this.#timer = setTimeout(() => this.#poll(), intervalMs);
    }
    if (!problem) {
      this.value = value;
      this.updatedAt = new Date();
      onValue?.(value);
    }
    this.#report(problem);
  }

  /** Like refresh, for a request whose parameters have changed, so that the old value no longer applies. */
  restart() {
    this.value = undefined;
    this.refresh();
    this.#report("");
  }

  /** Stops polling and discards any response that is still to come. */
  stop() {
    this.#generation++;
    clearTimeout(this.#timer);
    document.removeEventListener("visibilitychange", this.#resume);
  }

  /** Makes the next request, or waits until the tab is visible again. */
  #poll() {
    if (!document.hidden) {
      this.refresh();
      return;
    }
    document.addEventListener("visibilitychange", this.#resume);
    this.#report(PAUSED);
  }

  #resume = () => this.refresh();

  /** Sets problem and notifies the page, which then renders again. */
  #report(problem) {
    this.problem = problem;
    events.dispatchEvent(new Event("change"));
  }
}

/** The value of Feed.problem from when the tab is hidden until the next response. */
export const PAUSED = "updates pause while the tab is hidden";
