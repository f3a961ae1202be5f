// @ts-check
// The page's copy of the server's state.
import { getInbox, getLibrary, listReceived } from './api.js';
import { element } from './common.js';
import { byId, paragraph } from './controls.js';

/** @typedef {import('./api.js').Access} Access */

/** The number of received photos that are displayed before the full list arrives. */
const FIRST_SCREEN_PHOTOS = 48;
const POLL_INTERVAL_MS = 10_000;

/**
 * A value that is loaded from the server.
 * @template Value
 */
class Resource {
  /** @param {() => Promise<Value>} load */
  constructor(load) {
    this.load = load;
    /** @type {Value | null} */
    this.value = null;
    /** @type {unknown} The error of the last attempt, if it failed. */
    this.error = null;
    /** @type {(() => void)[]} */
    this.listeners = [];
    /** @type {Promise<void> | null} */
    this.loading = null;
    this.isStale = false;
  }

  /** @param {() => void} listener Called when the value or the error changes. */
  subscribe(listener) {
    this.listeners.push(listener);
  }

  /** @type {(value: Value | null, error?: unknown) => void} */
  set(value, error = null) {
    if (error === this.error && JSON.stringify(value) === JSON.stringify(this.value)) return;
    [this.value, this.error] = [value, error];
    for (const listener of this.listeners) listener();
  }

  /** Loads the value again. Concurrent calls share their requests, and a response from before the last call is discarded. */
  refresh() {
    this.isStale = true;
    this.loading ??= this.loadUntilCurrent();
    return this.loading;
  }

  async loadUntilCurrent() {
    let outcome;
    do {
      this.isStale = false;
      [outcome] = await Promise.allSettled([this.load()]);
    } while (this.isStale);
    this.loading = null;
    if (outcome.status === 'fulfilled') this.set(outcome.value);
    else this.set(this.value, outcome.reason);
  }
}

/** The server reports some warnings only once, so they are displayed even if their response is discarded. */
async function loadLibrary(isQuick = false) {
  const library = await getLibrary(isQuick);
  if (library.warnings.length) {
    byId('record-warnings').replaceChildren(element('div', {}, ...library.warnings.map((warning) => paragraph(`Warning: ${warning}`))));
  }
  return library;
}

export const inbox = new Resource(getInbox);
export const received = new Resource(listReceived);
export const owned = new Resource(loadLibrary);
export const resources = [inbox, received, owned];

/** @param {Access} access */
export const holderOf = (access) => /** @type {import('./api.js').Library} */ (owned.value).holders[access.holder];

/** @param {Access} access Whether the permission is in force, even if no views are left. */
export const isActive = ({ state }) => state === 'open' || state === 'used_up';

export const refreshAll = () => Promise.all(resources.map((resource) => resource.refresh()));

/** Resolves after the first load. While the page is visible, keeps polling the inbox and whatever failed to load. */
export async function startLoading() {
  await Promise.allSettled([
    // The gallery has one thread, and an inbox with thousands of offers would delay the grid.
    loadLibrary(true).then((library) => owned.set(library)).finally(() => void inbox.refresh()),
    listReceived(FIRST_SCREEN_PHOTOS).then((photos) => received.set(photos)),
  ]);
  setInterval(() => {
    const due = resources.filter((resource) => !resource.loading && (resource === inbox || resource.error));
    if (!document.hidden) due.forEach((resource) => resource.refresh());
  }, POLL_INTERVAL_MS);
  document.addEventListener('visibilitychange', () => document.hidden || refreshAll());
  await Promise.all([received.refresh(), owned.refresh()]);
}
