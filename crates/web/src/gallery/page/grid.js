// @ts-check
// The photo grid: received photos, then the user's own, each grouped by album and filtered by the search field.
import { namesWithAccess } from './access.js';
import { findAlbum, nameRecipients, openAlbumDialog } from './albums.js';
import { UNLIMITED_VIEWS } from './api.js';
import { element } from './common.js';
import { actionButton, buttonRow, byId, isolate, redraw } from './controls.js';
import { hasAccess } from './details.js';
import { openViewer } from './photo_viewer.js';
import { isSelected, isSelecting, select, startSelection } from './selection.js';
import { owned, received } from './store.js';
import { compareNames, plural } from './text.js';
import { createThumbnail } from './thumbnails.js';

/** @typedef {import('./api.js').Photo} Photo */
/** @typedef {{ album: string | null, owner: string | null, isOwned: boolean, photos: Photo[] }} Group */

/** Fewer photos need neither the search field nor the list of albums. */
const MIN_SEARCHABLE_PHOTOS = 9;
/** Drawing thousands of tiles after each letter would slow down typing. */
const SEARCH_DELAY_MS = 120;
/** More than a large screen shows. The page responds between two such batches. */
const TILES_PER_BATCH = 250;
const search = /** @type {HTMLInputElement} */ (byId('search'));

/** @type {Map<string, HTMLElement>} Thumbnails by tile, reused so that a redraw does not flicker. */
const thumbnails = new Map();
/** While the viewer covers the grid, redrawing would only slow down browsing. */
let isCovered = false;
/** @type {{ album: string | null, id: string } | null} Where a range that is selected with Shift starts. */
let anchor = null;
/** @type {{ group: Group, tiles: HTMLElement }[]} The groups that still lack tiles, in the page's order. */
let unfilled = [];
let fillTimer = 0;

/** @param {Photo} photo */
const dayOf = (photo) => new Date(photo.modifiedAt ?? 0).setHours(0, 0, 0, 0);

/**
 * Returns the photos outside albums, newest day first, followed by the albums in natural order.
 * @param {Photo[]} photos
 * @param {string[]} ownAlbums These get a group even if they are empty.
 * @returns {Group[]}
 */
function groupByAlbum(photos, ownAlbums) {
  /** @type {Map<string, Group>} */
  const albums = new Map(ownAlbums.map((album) => [JSON.stringify([album, null]), { album, owner: null, isOwned: true, photos: [] }]));
  const sorted = [...photos].sort((a, b) => compareNames(a.name, b.name));
  for (const photo of sorted) {
    for (const album of photo.albums) {
      const owner = photo.isOwned ? null : photo.owner;
      const key = JSON.stringify([album, owner]);
      if (!albums.has(key)) albums.set(key, { album, owner, isOwned: photo.isOwned, photos: [] });
      albums.get(key)?.photos.push(photo);
    }
  }
  const loose = sorted.filter((photo) => !photo.albums.length).sort((a, b) => dayOf(b) - dayOf(a));
  const groups = [...albums.values()].sort((a, b) => compareNames(a.album ?? '', b.album ?? ''));
  return loose.length ? [{ album: null, owner: null, isOwned: loose[0].isOwned, photos: loose }, ...groups] : groups;
}

/** @type {(photo: Photo, words: string[]) => boolean} */
function matches(photo, words) {
  if (!words.length) return true;
  const people = photo.isOwned ? namesWithAccess(photo) : [photo.owner];
  const text = [photo.name, ...photo.albums, ...people].join(' ').toLowerCase();
  return words.every((word) => text.includes(word));
}

/** @param {import('./api.js').ReceivedPhoto} photo */
const isClosed = (photo) => !photo.isPending && !hasAccess(photo);

/** @param {Photo} photo */
function badgeText(photo) {
  if (photo.isOwned) return namesWithAccess(photo).join(', ') || null;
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
  /** @param {MouseEvent} event */
  const onclick = (event) => {
    if (photo.isOwned && (isSelecting() || event.ctrlKey || event.metaKey || event.shiftKey)) return toggle(group, index, event.shiftKey);
    isCovered = true;
    return openViewer(group.photos, index, onClose);
  };
  const attributes = {
    type: 'button',
    class: 'tile',
    // Tab leaves a group, and the arrow keys move within it.
    tabindex: index === 0 ? 0 : -1,
    'aria-label': `Open ${photo.name}${badge && !photo.isOwned ? `, ${badge}` : ''}`,
    'data-key': keyOf(photo),
    'data-id': photo.id,
    'data-name': photo.name,
    onclick,
  };
  return element('button', attributes, thumbnail, element('bdi', { class: 'name' }, photo.name), badge && element('bdi', { class: 'badge' }, badge));
}

/** @type {(group: Group, index: number, isRange: boolean) => void} */
function toggle({ album, photos }, index, isRange) {
  const start = isRange && isSelecting() && anchor?.album === album ? photos.findIndex((photo) => photo.id === anchor?.id) : -1;
  if (start >= 0) return select(photos.slice(Math.min(start, index), Math.max(start, index) + 1), true, album);
  anchor = { album, id: photos[index].id };
  return select([photos[index]], !isSelected(photos[index].id), album);
}

/** @type {(group: Group, event: KeyboardEvent) => void} */
function handleKey(group, event) {
  const grid = /** @type {HTMLElement} */ (event.currentTarget);
  const tiles = /** @type {HTMLElement[]} */ ([...grid.children]);
  const index = tiles.findIndex((other) => other === event.target);
  const columns = getComputedStyle(grid).gridTemplateColumns.split(' ').length;
  /** @type {Record<string, number | undefined>} */
  const steps = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns, Home: -tiles.length, End: tiles.length };
  const step = event.altKey ? undefined : steps[event.key];
  if (step !== undefined) {
    const next = Math.max(0, Math.min(tiles.length - 1, index + step));
    tiles[next].focus();
    if (event.shiftKey && group.isOwned) select(group.photos.slice(Math.min(index, next), Math.max(index, next) + 1), true, group.album);
  } else if (group.isOwned && event.key === ' ') {
    if (!event.repeat) toggle(group, index, event.shiftKey);
  } else if (group.isOwned && event.key === 'a' && (event.ctrlKey || event.metaKey)) {
    select(group.photos, true, group.album);
  } else {
    return;
  }
  event.preventDefault();
}

/** @param {FocusEvent} event Makes Tab leave a group from the tile that has the focus, and return to it. */
function moveTabStop({ target, currentTarget }) {
  if (!(target instanceof HTMLElement && currentTarget instanceof HTMLElement)) return;
  currentTarget.querySelector('[tabindex="0"]')?.setAttribute('tabindex', '-1');
  target.tabIndex = 0;
}

/** @param {Group} group */
function groupElement(group) {
  const { album, owner, isOwned, photos } = group;
  const ownAlbum = isOwned && album !== null ? findAlbum(album) : undefined;
  const sharing = ownAlbum?.recipients.length ? isolate(`, shared with ${nameRecipients(ownAlbum)}`) : null;
  const summary = element('span', { class: 'soft' }, plural(photos.length, 'photo'), owner && ' from ', owner && isolate(owner), sharing);
  /** @type {(text: string, label: string, action: () => void) => HTMLElement} */
  const button = (text, label, action) => actionButton(text, action, { 'aria-label': label, 'data-key': label });
  const selectAll = () => select(photos, !photos.every((photo) => isSelected(photo.id)), album);
  const heading = element('div', { class: 'heading' },
    element('h3', {}, isolate(album ?? 'Not in an album'), ' ', summary),
    buttonRow(
      isOwned && photos.length ? button('Select all', `Select all ${album === null ? 'without an album' : `in ${album}`}`, selectAll) : null,
      ownAlbum ? button('Share album', `Share album ${album}`, () => openAlbumDialog(ownAlbum.name)) : null));
  const listeners = {
    onkeydown: (/** @type {KeyboardEvent} */ event) => handleKey(group, event),
    // Firefox clicks a button when Space is released.
    onkeyup: (/** @type {KeyboardEvent} */ event) => isOwned && event.key === ' ' && event.preventDefault(),
    onfocusin: moveTabStop,
  };
  const tiles = element('div', { class: 'tiles', ...listeners });
  unfilled.push({ group, tiles });
  return element('div', { class: 'group' }, album === null && !isOwned ? null : heading, tiles);
}

/** @param {number} count The number of tiles to add now. The others follow in batches. */
function fillGroups(count) {
  let remaining = count;
  for (const { group, tiles } of unfilled) {
    const start = tiles.childElementCount;
    const batch = group.photos.slice(start, start + remaining);
    tiles.append(...batch.map((_, offset) => tile(group, start + offset)));
    remaining -= batch.length;
  }
  unfilled = unfilled.filter(({ group, tiles }) => tiles.childElementCount < group.photos.length);
  clearTimeout(fillTimer);
  if (!unfilled.length) return;
  fillTimer = setTimeout(() => {
    fillGroups(TILES_PER_BATCH);
    if (isSelecting()) markSelection();
  });
}

/** Turns the user's own tiles into checkboxes while photos are being selected. */
function markSelection() {
  if (!isSelecting()) anchor = null;
  for (const own of /** @type {NodeListOf<HTMLElement>} */ (document.querySelectorAll('#owned .tile'))) {
    const { id = '', name = '' } = own.dataset;
    const checked = isSelecting() ? String(isSelected(id)) : null;
    if (own.getAttribute('aria-checked') === checked) continue;
    own.setAttribute('role', checked === null ? 'button' : 'checkbox');
    own.setAttribute('aria-label', checked === null ? `Open ${name}` : name);
    if (checked === null) own.removeAttribute('aria-checked');
    else own.setAttribute('aria-checked', checked);
  }
}

/** @type {(label: string, target: HTMLElement) => HTMLElement} */
function jumpButton(label, target) {
  const onclick = () => {
    target.querySelector('button')?.focus({ preventScroll: true });
    target.scrollIntoView();
  };
  return element('button', { type: 'button', 'data-key': label, onclick }, isolate(label));
}

/** @type {(id: string, title: string, groups: Group[]) => { section: HTMLElement, jumps: HTMLElement[] }} */
function photoSection(id, title, groups) {
  const elements = groups.map(groupElement);
  const section = element('section', { id, 'aria-label': title }, element('h2', {}, title), ...elements);
  const albumJumps = groups.flatMap(({ album }, index) => (album === null ? [] : jumpButton(album, elements[index])));
  return { section, jumps: groups[0].album === null ? [jumpButton(title, section), ...albumJumps] : albumJumps };
}

export function drawGrid() {
  if (isCovered || byId('library').hidden) return;
  const words = search.value.toLowerCase().split(' ').filter(Boolean);
  /** @type {[string, string, Photo[]][]} */
  const sources = [
    ['received', 'Shared with you', (received.value ?? []).filter((photo) => !isClosed(photo))],
    ['owned', 'Your photos', owned.value?.photos ?? []],
    ['closed', 'Photos that you have no access to', (received.value ?? []).filter(isClosed)],
  ];
  unfilled = [];
  const sections = sources.flatMap(([id, title, photos]) => {
    const ownAlbums = id === 'owned' && !words.length ? owned.value?.albums ?? [] : [];
    const groups = groupByAlbum(photos.filter((photo) => matches(photo, words)), ownAlbums.map((album) => album.name));
    return groups.length ? photoSection(id, title, groups) : [];
  });
  // With at least as many tiles as before, the scroll position and the focus stay.
  fillGroups(document.querySelectorAll('.tile').length + TILES_PER_BATCH);
  redraw(byId('photos'), sections.map(({ section }) => section));
  markSelection();

  const isSearchable = sources.flatMap(([, , photos]) => photos).length >= MIN_SEARCHABLE_PHOTOS;
  const jumps = sections.flatMap((section) => section.jumps);
  redraw(byId('groups'), isSearchable && jumps.length > 1 ? jumps : []);
  search.hidden = !isSearchable && !words.length;
  byId('no-matches').textContent = words.length && !sections.length ? 'No photos match your search.' : '';
}

export function startGrid() {
  startSelection(markSelection);
  received.subscribe(drawGrid);
  owned.subscribe(drawGrid);
  let timer = 0;
  search.addEventListener('input', () => {
    clearTimeout(timer);
    timer = setTimeout(drawGrid, SEARCH_DELAY_MS);
  });
}
