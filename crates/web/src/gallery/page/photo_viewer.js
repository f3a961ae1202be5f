// @ts-check
// Displays photos in the viewer. Opening a received photo spends a view, so it needs the user's consent.
import { namesWithAccess } from './access.js';
import { UNLIMITED_VIEWS, markSeen, openImage } from './api.js';
import { element } from './common.js';
import { isolate, paragraph } from './controls.js';
import { DetailsPanel, hasAccess, requestViewsButton } from './details.js';
import { holderOf, owned, received } from './store.js';
import { describeError, listNames, plural } from './text.js';
import { loadPreview } from './thumbnails.js';
import { Viewer } from './viewer.js';

/** @typedef {import('./api.js').Photo} Photo */
/** @typedef {import('./api.js').ReceivedPhoto} ReceivedPhoto */
/** @typedef {import('./viewer.js').Slide} Slide */
/** @typedef {{ url: string, fileName: string, isSeen: boolean }} Original */

/** The number of opened photos that stay in memory, so that returning to them is free. */
const MAX_CACHED_ORIGINALS = 20;
/** Photos that the user skips faster than this are not opened. */
const OPEN_DELAY_MS = 200;

/** @type {Photo[]} */
let photos = [];
/** @type {(last: Photo) => void} */
let onClose = () => {};
/** Whether the user agreed to spend a view on each photo that they move to, until the viewer closes. */
let opensWhileBrowsing = false;
/** @type {Map<string, Promise<Original>>} Oldest first. */
const originals = new Map();
/** @type {Set<string>} The photos that were opened since the viewer was, including those no longer in memory. */
const openedIds = new Set();
/** @type {Promise<unknown>[]} The requests that change the view counts. */
const requests = [];
let updateCaption = () => {};

const viewer = new Viewer({ count: () => photos.length, render: renderSlide, onClose: handleClose });
const details = new DetailsPanel(viewer.frame);

/**
 * @param {Photo[]} group The photos to browse.
 * @param {number} index
 * @param {(last: Photo) => void} onViewerClose
 */
export function openViewer(group, index, onViewerClose) {
  [photos, onClose] = [group, onViewerClose];
  viewer.open(index);
}

/** @param {number} index */
async function handleClose(index) {
  [...originals.keys()].forEach(evict);
  openedIds.clear();
  opensWhileBrowsing = false;
  onClose(photos[index]);
  if (!requests.length) return;
  await Promise.allSettled(requests.splice(0));
  received.refresh();
}

/** @param {string} id */
function evict(id) {
  originals.get(id)?.then(({ url }) => URL.revokeObjectURL(url), () => {});
  originals.delete(id);
}

/** Replaces the browsed photos with their reloaded versions. */
function syncPhotos() {
  if (!viewer.isOpen) return;
  const current = new Map([...(received.value ?? []), ...(owned.value?.photos ?? [])].map((photo) => [photo.id, photo]));
  const before = photos[viewer.index];
  // A photo that has left the list has no access any more.
  photos = photos.map((photo) => current.get(photo.id) ?? (photo.isOwned ? { ...photo, access: [] } : photo));
  const after = photos[viewer.index];
  if (JSON.stringify(before) === JSON.stringify(after)) return;
  if (!after.isOwned && !originals.has(after.id)) viewer.refresh();
  else details.show(after);
  updateCaption();
}
received.subscribe(syncPhotos);
owned.subscribe(syncPhotos);

/** @type {(index: number, slide: Slide) => Promise<void>} */
async function renderSlide(index, slide) {
  const photo = photos[index];
  slide.setTitle(photo.name);
  slide.setActions(details.toggleButton);
  details.show(photo);
  showPreview(photo, slide);
  if (originals.has(photo.id)) return showOriginal(photo, slide);
  if (photo.isOwned && !photo.file) {
    const isOnlyInLinks = photo.access.length > 0 && photo.access.every((access) => holderOf(access).link);
    const reason = isOnlyInLinks ? 'share links keep no encrypted file on this computer' : 'its encrypted file is not on this computer';
    return slide.setCaption(`This photo cannot be opened here, because ${reason}.`);
  }
  if (!photo.isOwned) {
    if (!photo.isPending && !photo.balance?.left) return showNoViews(photo, slide);
    // Browsing never spends a second view on the same photo.
    if (!opensWhileBrowsing || openedIds.has(photo.id)) return askForConsent(photo, slide);
  }
  await new Promise((resolve) => setTimeout(resolve, OPEN_DELAY_MS));
  if (!slide.signal.aborted && viewer.isOpen) await showOriginal(photo, slide);
}

/** @type {(photo: Photo, slide: Slide) => Promise<void>} */
async function showPreview(photo, slide) {
  const preview = photo.previewPath && await loadPreview(photo.previewPath);
  if (!preview || slide.signal.aborted) return;
  const url = URL.createObjectURL(preview);
  slide.signal.addEventListener('abort', () => URL.revokeObjectURL(url));
  slide.showPreview(url);
}

/** @type {(photo: ReceivedPhoto, slide: Slide) => void} */
function showNoViews(photo, slide) {
  const title = hasAccess(photo) ? 'No views left' : 'No access';
  const message = [element('h3', {}, title), element('p', {}, 'Ask the owner for views of ', isolate(photo.name), '.'), requestViewsButton(photo)];
  if (photo.wasDenied && hasAccess(photo)) {
    message.push(element('p', {}, 'If the owner has added a view since your last attempt, you can still open it.'));
    message.push(element('button', { type: 'button', onclick: () => showOriginal(photo, slide) }, 'Try again'));
  }
  slide.showMessage(...message);
}

/** @type {(photo: ReceivedPhoto, slide: Slide) => void} */
function askForConsent(photo, slide) {
  const left = photo.balance?.left ?? 0;
  const cost = left === 1 ? 'your last view' : `1 of your ${plural(left, 'view')}`;
  const explanation = photo.isPending
    ? [isolate(photo.name), ' was not displayed last time. Reopening it will not use a view.']
    : ['Opening ', isolate(photo.name), ` will use ${cost}.`];
  const keepOpening = element('input', { type: 'checkbox', checked: opensWhileBrowsing });
  const open = () => {
    opensWhileBrowsing = keepOpening.checked;
    showOriginal(photo, slide);
  };
  slide.showMessage(
    element('h3', {}, 'Open this photo?'),
    element('p', {}, ...explanation),
    element('button', { type: 'button', class: 'main', onclick: open }, 'Open photo'),
    element('button', { type: 'button', onclick: () => viewer.close() }, 'Cancel'),
    element('label', { class: 'check', hidden: photos.length === 1 }, keepOpening, 'Also open each photo I move to, using one view each'));
}

/**
 * Opens a photo, which spends a view if it is a received one.
 * @param {Photo} photo
 */
function openOriginal(photo) {
  if (originals.size === MAX_CACHED_ORIGINALS) evict(originals.keys().next().value);
  const original = openImage(photo.image).then(({ content, fileName, viewsLeft }) => {
    updateReceived(photo, ({ balance }) => ({ isPending: true, wasDenied: false, balance: balance && { ...balance, left: viewsLeft } }));
    return { url: URL.createObjectURL(content), fileName, isSeen: false };
  });
  original.catch(() => originals.delete(photo.id));
  originals.set(photo.id, original);
  openedIds.add(photo.id);
  if (!photo.isOwned) requests.push(original);
  return original;
}

/**
 * Records a change locally, because reloading the list takes one request to the cluster per photo.
 * @type {(photo: Photo, change: (current: ReceivedPhoto) => Partial<ReceivedPhoto>) => void}
 */
function updateReceived({ id, isOwned }, change) {
  if (isOwned || !received.value) return;
  received.set(received.value.map((photo) => (photo.id === id ? { ...photo, ...change(photo) } : photo)));
}

/**
 * Ends a view. Until then, reopening the photo is free, even after a crash.
 * @type {(photo: Photo, original: Original) => void}
 */
function confirmSeen(photo, original) {
  if (original.isSeen) return;
  original.isSeen = true;
  updateReceived(photo, () => ({ isPending: false }));
  // If the request fails, the view stays pending, which costs the user nothing.
  const request = markSeen(photo.image).catch(() => {});
  if (!photo.isOwned) requests.push(request);
}

/** @param {Photo} photo */
function caption(photo) {
  if (!photo.isOwned) return photo.balance && photo.balance.granted < UNLIMITED_VIEWS ? `${plural(photo.balance.left, 'view')} left` : '';
  const names = namesWithAccess(photo);
  return names.length ? `Shared with ${listNames(names)}` : '';
}

/** @type {(photo: Photo, slide: Slide) => Promise<void>} */
async function showOriginal(photo, slide) {
  slide.showMessage();
  slide.setCaption('Opening…');
  try {
    const original = await (originals.get(photo.id) ?? openOriginal(photo));
    const onclick = () => confirmSeen(photo, original);
    const saveLink = () => element('a', { href: original.url, download: original.fileName, onclick }, 'Save');
    const isDisplayed = await slide.showImage(original.url, photo.name);
    if (isDisplayed) confirmSeen(photo, original);
    else slide.showMessage(element('p', {}, 'Your browser cannot display this format. Save the photo to open it in another app.'), saveLink());
    if (slide.signal.aborted) return;
    details.toggleButton.before(saveLink());
    updateCaption = () => slide.setCaption(caption(photos[viewer.index]));
    updateCaption();
  } catch (error) {
    slide.setCaption('');
    const retry = element('button', { type: 'button', onclick: () => viewer.refresh() }, 'Try again');
    slide.showMessage(element('h3', {}, 'Cannot open this photo'), paragraph(describeError(error)), retry);
  }
}
