// @ts-check
// Remembers the request ID of each view for an hour. The cluster counts an ID once, so a reload, a second tab or a crash
// costs no further view. An ID is saved before it is sent, in two places: IndexedDB, which unlike `localStorage` can write
// to disk immediately, and `window.name`, which survives a reload even if storage is full or disabled.
//
// The ID of a denied view is kept until the next attempt. A late copy of its request can spend a view that the sender adds
// afterwards, and only the same ID opens that view.

import { errorCode } from './link.js';

const VIEW_TTL_MS = 3_600_000;
/** Some browsers never respond to a request to open a database. */
const STORAGE_TIMEOUT_MS = 3_000;

/** @typedef {{ id: string, at: number, isDenied?: boolean }} View */

/** @param {View | undefined} view */
const isCurrent = (view) => Boolean(view && !view.isDenied && Date.now() - view.at < VIEW_TTL_MS);
/** @param {View | undefined} view */
const isWorthKeeping = (view) => isCurrent(view) || Boolean(view?.isDenied);
const randomId = () => Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, '0')).join('');

/**
 * Returns the view to request: a current one, or else a denied one again, or else a new one.
 * @param {(View | undefined)[]} known
 * @returns {View}
 */
function chooseView(...known) {
  const denied = known.find((view) => view?.isDenied);
  return known.find(isCurrent) ?? { id: denied?.id ?? randomId(), at: Date.now() };
}

/**
 * Runs a transaction. Resolves when it has ended, even if it failed.
 * @param {IDBTransactionMode} mode
 * @param {(store: IDBObjectStore) => void} run
 */
function withViewStore(mode, run) {
  return new Promise((resolve) => {
    setTimeout(resolve, STORAGE_TIMEOUT_MS);
    const opening = indexedDB.open('views', 1);
    opening.onupgradeneeded = () => opening.result.createObjectStore('views');
    opening.onerror = resolve;
    opening.onsuccess = () => {
      const transaction = opening.result.transaction('views', mode, { durability: 'strict' });
      transaction.oncomplete = transaction.onabort = resolve;
      opening.result.close();
      try {
        run(transaction.objectStore('views'));
      } catch {
        transaction.abort();
      }
    };
  }).catch(() => {});
}

/** The views of one link that this browser has spent within the last hour. */
export class ViewJournal {
  /** @param {import('./link.js').ShareLink} link */
  constructor(link) {
    this.link = link;
    /** @type {Map<string, View>} By image ID. */
    this.views = new Map();
    try {
      this.views = new Map(JSON.parse(window.name));
    } catch {
      // The tab is new, or another page has named it.
    }
  }

  /** Reads the views of other tabs and earlier visits. */
  load() {
    const { token } = this.link;
    return withViewStore('readonly', (store) => {
      const range = IDBKeyRange.bound(token, `${token}~`);
      const [keys, views] = [store.getAllKeys(range), store.getAll(range)];
      views.onsuccess = () => keys.result.forEach((key, index) => {
        const image = String(key).slice(token.length);
        const stored = views.result[index];
        if (!isCurrent(this.views.get(image)) && isWorthKeeping(stored)) this.views.set(image, stored);
      });
    });
  }

  /**
   * Whether the photo's view is still valid, so that opening it again costs nothing.
   * @param {import('./link.js').Photo} photo
   */
  has(photo) {
    return isCurrent(this.views.get(photo.image));
  }

  /**
   * Whether the photo's last view was denied. If so, it may open although no views are left.
   * @param {import('./link.js').Photo} photo
   */
  wasDenied(photo) {
    return Boolean(this.views.get(photo.image)?.isDenied);
  }

  /**
   * Returns the image file, and spends a view unless the photo has a valid one.
   * @param {import('./link.js').Photo} photo
   * @param {Uint8Array} sealed
   * @returns {ReturnType<import('./link.js').ShareLink['spendView']>}
   */
  async open(photo, sealed) {
    const key = this.link.token + photo.image;
    const known = this.views.get(photo.image);
    let view = chooseView(known);
    this.views.set(photo.image, view);
    await withViewStore('readwrite', (store) => {
      const stored = store.get(key);
      stored.onsuccess = () => {
        if (isWorthKeeping(stored.result)) view = chooseView(known, stored.result);
        store.put(view, key);
      };
    });
    this.views.set(photo.image, view);
    this.saveInTab();
    try {
      return await this.link.spendView(photo, sealed, view.id);
    } catch (error) {
      if (errorCode(error) === 'denied') {
        photo.viewsLeft = 0;
        const denied = { ...view, isDenied: true };
        this.views.set(photo.image, denied);
        this.saveInTab();
        await withViewStore('readwrite', (store) => store.put(denied, key));
      } else if (errorCode(error) === 'forgotten') {
        // The view is over an hour old by the cluster's clock.
        this.views.delete(photo.image);
        this.saveInTab();
        await withViewStore('readwrite', (store) => store.delete(key));
        // The recipient has asked for a new view, so a denied ID that was spent long ago must not stand in its way.
        if (known?.isDenied && photo.viewsLeft > 0) return this.open(photo, sealed);
      }
      throw error;
    }
  }

  saveInTab() {
    window.name = JSON.stringify([...this.views].filter(([, view]) => isWorthKeeping(view)));
  }
}
