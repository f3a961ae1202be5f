// @ts-check
// The photo grid: received photos, then the user's own, each grouped by album and filtered by the search field.
import { UNLIMITED_VIEWS } from './api.js';
import { element } from './common.js';
import { byId, isolate, redraw } from './controls.js';
import { openViewer } from './photo_viewer.js';
import { owned, received } from './store.js';
import { compareNames, plural } from './text.js';
import { createThumbnail } from './thumbnails.js';

/** @typedef {import('./api.js').Photo} Photo */
/** @typedef {{ album: string | null, owner: string | null, photos: Photo[] }} Group */

/** Fewer photos need neither the search field nor the list of albums. */
const MIN_SEARCHABLE_PHOTOS = 9;
const search = /** @type {HTMLInputElement} */ (byId('search'));

/** @type {Map<string, HTMLElement>} Thumbnails by tile, reused so that a redraw does not flicker. */
const thumbnails = new Map();
/** While the viewer covers the grid, redrawing would only slow down browsing. */
let isCovered = false;

/** @param {Photo} photo */
const dayOf = (photo) => new Date(photo.modifiedAt ?? 0).setHours(0, 0, 0, 0);

/**
 * Returns the photos outside albums, newest day first, followed by the albums in natural order.
 * @param {Photo[]} photos
 */
function groupByAlbum(photos) {
  /** @type {Map<string, Group>} */
  const albums = new Map();
  const sorted = [...photos].sort((a, b) => compareNames(a.name, b.name));
  for (const photo of sorted) {
    for (const album of photo.albums) {
      const owner = photo.isOwned ? null : photo.owner;
      const key = JSON.stringify([album, owner]);
      if (!albums.has(key)) albums.set(key, { album, owner, photos: [] });
      albums.get(key)?.photos.push(photo);
    }
  }
  const loose = sorted.filter((photo) => !photo.albums.length).sort((a, b) => dayOf(b) - dayOf(a));
  const groups = [...albums.values()].sort((a, b) => compareNames(a.album ?? '', b.album ?? ''));
  return loose.length ? [{ album: null, owner: null, photos: loose }, ...groups] : groups;
}

/** @type {(photo: Photo, words: string[]) => boolean} */
function matches(photo, words) {
  const people = photo.isOwned ? photo.recipients.map((recipient) => recipient.name) : [photo.owner];
  const text = [photo.name, ...photo.albums, ...people].join(' ').toLowerCase();
  return words.every((word) => text.includes(word));
}

/** @param {Photo} photo */
function badgeText(photo) {
  if (photo.isOwned) return null;
  if (photo.isPending) return 'Free to reopen';
  if (!photo.balance || photo.balance.is_revoked) return 'No access';
  if (photo.balance.granted >= UNLIMITED_VIEWS) return null;
  return photo.balance.left ? `${plural(photo.balance.left, 'view')} left` : 'No views left';
}

/** @type {(group: Group, index: number) => HTMLElement} */
function tile(group, index) {
  const photo = group.photos[index];
  /** @param {Photo} member */
  const keyOf = (member) => JSON.stringify([group.album, member.id, member.previewPath]);
  const thumbnail = thumbnails.get(keyOf(photo)) ?? createThumbnail(photo.previewPath);
  thumbnails.set(keyOf(photo), thumbnail);
  const badge = badgeText(photo);
  /** @param {Photo} last The photo at which the viewer was closed. */
  const onClose = (last) => {
    isCovered = false;
    drawGrid();
    thumbnails.get(keyOf(last))?.parentElement?.focus();
  };
  const onclick = () => {
    isCovered = true;
    openViewer(group.photos, index, onClose);
  };
  const attributes = {
    type: 'button',
    class: 'tile',
    'aria-label': `Open ${photo.name}${badge ? `, ${badge}` : ''}`,
    'data-key': keyOf(photo),
    onclick,
  };
  return element('button', attributes, thumbnail, element('bdi', { class: 'name' }, photo.name), badge && element('span', { class: 'badge' }, badge));
}

/** @param {Group} group */
function groupElement(group) {
  const { album, owner, photos } = group;
  const summary = element('span', { class: 'soft' }, plural(photos.length, 'photo'), owner && ' from ', owner && isolate(owner));
  return element('div', { class: 'group' },
    album === null ? null : element('h3', {}, isolate(album), ' ', summary),
    element('div', { class: 'tiles' }, ...photos.map((_, index) => tile(group, index))));
}

/** @type {(label: string, target: HTMLElement) => HTMLElement} */
function jumpButton(label, target) {
  const onclick = () => {
    target.querySelector('button')?.focus({ preventScroll: true });
    target.scrollIntoView();
  };
  return element('button', { type: 'button', 'data-key': label, onclick }, isolate(label));
}

/** @type {(id: string, title: string, photos: Photo[]) => { section: HTMLElement, jumps: HTMLElement[] }} */
function photoSection(id, title, photos) {
  const groups = groupByAlbum(photos);
  const elements = groups.map(groupElement);
  const section = element('section', { id, 'aria-label': title }, element('h2', {}, title), ...elements);
  const albumJumps = groups.flatMap(({ album }, index) => (album === null ? [] : jumpButton(album, elements[index])));
  return { section, jumps: groups[0].album === null ? [jumpButton(title, section), ...albumJumps] : albumJumps };
}

function drawGrid() {
  if (isCovered) return;
  const words = search.value.toLowerCase().split(' ').filter(Boolean);
  /** @type {[string, string, Photo[]][]} */
  const sources = [['received', 'Shared with you', received.value ?? []], ['owned', 'Your photos', owned.value ?? []]];
  const sections = sources.flatMap(([id, title, photos]) => {
    const found = photos.filter((photo) => matches(photo, words));
    return found.length ? photoSection(id, title, found) : [];
  });
  redraw(byId('photos'), sections.map(({ section }) => section));

  const isSearchable = sources.flatMap(([, , photos]) => photos).length >= MIN_SEARCHABLE_PHOTOS;
  const jumps = sections.flatMap((section) => section.jumps);
  redraw(byId('groups'), isSearchable && jumps.length > 1 ? jumps : []);
  search.hidden = !isSearchable && !words.length;
  byId('no-matches').textContent = words.length && !sections.length ? 'No photos match your search.' : '';
}

export function startGrid() {
  received.subscribe(drawGrid);
  owned.subscribe(drawGrid);
  search.addEventListener('input', drawGrid);
}
