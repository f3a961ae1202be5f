// @ts-check
// The People page: every user and link, and the photos that each can open.
import { accessButtons, copyLinkButton, describeAccess, describeTimes, giveBackPhotos } from './access.js';
import { element } from './common.js';
import { actionButton, buttonRow, byId, isolate, redraw } from './controls.js';
import { confirmRevokeAll, confirmWithdraw } from './ending.js';
import { isActive, owned } from './store.js';
import { compareNames, formatTime, joinNames, plural } from './text.js';
import { createThumbnail } from './thumbnails.js';

/** @typedef {import('./api.js').Holder} Holder */
/** @typedef {{ photo: import('./api.js').OwnedPhoto, access: import('./api.js').Access }} Entry */

/** A longer list gets a button that shows more. */
const PHOTOS_PER_PAGE = 60;
const search = /** @type {HTMLInputElement} */ (byId('search'));

/** @type {Map<string, number>} The number of photos in each expanded list. */
const shownCounts = new Map();

/** @param {Entry[]} open */
function describeViews(open) {
  const limited = open.flatMap(({ access }) => access.left ?? []);
  if (!limited.length) return 'Unlimited';
  const [least, most] = [Math.min, Math.max].map((pick) => limited.reduce((a, b) => pick(a, b)));
  if (limited.length < open.length) return `${least} to unlimited per photo`;
  return `${least === most ? least : `${least} to ${most}`}${open.length > 1 ? ' per photo' : ''}`;
}

/** @type {(holder: Holder, open: Entry[]) => string} */
function describeExpiry(holder, open) {
  const times = open.map(({ access }) => access.expires ?? holder.link?.until ?? Infinity);
  const first = times.reduce((a, b) => Math.min(a, b), holder.link?.until ?? Infinity);
  if (first === Infinity) return 'Never';
  return times.every((time) => time === first) ? formatTime(first) : `From ${formatTime(first)}`;
}

/** @type {(holder: Holder, entries: Entry[]) => HTMLElement} */
function facts(holder, entries) {
  const open = entries.filter(({ access }) => access.state === 'open');
  const lastView = entries.reduce((latest, { access }) => Math.max(latest, access.lastView ?? 0), holder.link?.opened ?? 0);
  const albums = (owned.value?.albums ?? []).filter((album) => album.recipients.some((recipient) => recipient.holder === holder.id));
  const noView = entries.some(({ access }) => access.used > 0) ? 'Unknown' : 'Not yet';
  const values = {
    'Can open': open.length ? plural(open.length, 'photo') : 'Nothing',
    [albums.length > 1 ? 'Albums' : 'Album']: joinNames(albums.map((album) => album.name)),
    'Views left': open.length ? describeViews(open) : '',
    Expires: open.length || holder.link ? describeExpiry(holder, open) : '',
    'Last view': lastView ? formatTime(lastView) : noView,
  };
  return element('dl', {}, ...Object.entries(values).flatMap(([name, value]) => (value ? [element('dt', {}, name), element('dd', {}, isolate(value))] : [])));
}

/** @param {Entry} entry */
const photoRow = ({ photo, access }) => element('li', {},
  createThumbnail(photo.previewPath),
  element('div', { class: 'text' },
    element('p', {}, element('bdi', { class: 'name' }, photo.name), `: ${describeAccess(access)}`),
    element('p', { class: 'soft' }, describeTimes(access))),
  accessButtons(photo, access));

/** @type {(key: string, summary: string, entries: Entry[], action?: HTMLElement | null) => HTMLElement | null} */
function photoList(key, summary, entries, action = null) {
  if (!entries.length) return null;
  const list = element('ul', { class: 'rows' });
  const more = actionButton('Show more', () => fill(list.childElementCount + PHOTOS_PER_PAGE));
  /** @param {number} count */
  const fill = (count) => {
    shownCounts.set(key, count);
    entries.sort((a, b) => compareNames(a.photo.name, b.photo.name));
    list.append(...entries.slice(list.childElementCount, count).map(photoRow));
    more.hidden = count >= entries.length;
  };
  const ontoggle = () => (details.open ? fill(shownCounts.get(key) ?? PHOTOS_PER_PAGE) : shownCounts.delete(key));
  const details = element('details', { open: shownCounts.has(key), ontoggle }, element('summary', { 'data-key': key }, summary), action, list, more);
  if (details.open) ontoggle();
  return details;
}

/** @type {(holder: Holder, entries: Entry[]) => HTMLElement} */
function card(holder, entries) {
  const { id, name, link } = holder;
  const withheld = entries.filter(({ access }) => access.state === 'withheld');
  const others = entries.filter(({ access }) => access.state !== 'withheld');
  const isInAlbum = owned.value?.albums.some((album) => album.recipients.some((recipient) => recipient.holder === id));
  const canEnd = link || isInAlbum || entries.some(({ access }) => isActive(access));
  /** @type {(text: string, action: () => unknown) => HTMLElement} */
  const button = (text, action) => actionButton(text, action, { 'aria-label': `${text} for ${name}`, 'data-key': `${text} ${id}` });
  const giveAllBack = button(`Give back all ${withheld.length}`, () => giveBackPhotos(withheld.map(({ photo }) => photo), holder));
  return element('li', { class: 'person' },
    element('h3', {}, isolate(name), ' ', element('span', { class: 'soft' }, link ? 'link' : 'user')),
    facts(holder, entries),
    buttonRow(
      copyLinkButton(holder),
      link ? button('Withdraw link', () => confirmWithdraw(holder, link.number)) : null,
      canEnd ? button('End all access', () => confirmRevokeAll(holder)) : null),
    photoList(`photos ${id}`, `Show ${plural(others.length, 'photo')}`, others),
    photoList(`withheld ${id}`, `Show ${plural(withheld.length, 'withheld photo')}`, withheld, withheld.length > 1 ? giveAllBack : null));
}

export function drawPeople() {
  const library = owned.value;
  if (byId('people').hidden || !library) return;
  const words = search.value.toLowerCase().split(' ').filter(Boolean);
  const holders = Object.values(library.holders).sort((a, b) => compareNames(a.name, b.name));
  /** @type {Map<string, Entry[]>} */
  const entries = new Map(holders.map((holder) => [holder.id, []]));
  for (const photo of library.photos) {
    for (const access of photo.access) entries.get(access.holder)?.push({ photo, access });
  }
  const recipients = new Set(library.albums.flatMap((album) => album.recipients.map((recipient) => recipient.holder)));
  const known = holders.filter((holder) => holder.link || entries.get(holder.id)?.length || recipients.has(holder.id));
  const found = known.filter((holder) => words.every((word) => holder.name.toLowerCase().includes(word)));
  /** @type {(title: string, members: Holder[]) => HTMLElement[]} */
  const section = (title, members) => (members.length
    ? [element('h2', {}, title), element('ul', { class: 'cards' }, ...members.map((holder) => card(holder, entries.get(holder.id) ?? [])))]
    : []);
  const nobody = known.length ? 'Nobody matches your search.' : 'Only you can open your photos. To share some, select them under Photos.';
  redraw(byId('people'), [
    library.unchecked ? element('p', { class: 'soft', role: 'status' }, 'Checking the latest views…') : null,
    found.length ? null : element('p', {}, nobody),
    ...section('Can open your photos', found.filter((holder) => holder.openCount > 0)),
    ...section('Cannot open anything now', found.filter((holder) => holder.openCount === 0)),
  ]);
}

export function startPeople() {
  owned.subscribe(drawPeople);
  search.addEventListener('input', drawPeople);
}
