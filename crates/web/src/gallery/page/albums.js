// @ts-check
// The dialogs that add photos to an album, remove them, and manage who has the album.
import { copyLinkButton } from './access.js';
import { keepShareable, refreshOwned, showSummary, withProgress } from './actions.js';
import { editAlbum } from './api.js';
import { element } from './common.js';
import { actionButton, buttonRow, field, isolate, paragraph, previewSelect, redraw } from './controls.js';
import { FormDialog, confirmFirst } from './dialog.js';
import { endAccess } from './ending.js';
import { openLinkDialog, openUserDialog } from './share_dialog.js';
import { owned } from './store.js';
import { BatchReport, compareNames, formatTime, joinNames, namePhotos, plural } from './text.js';

/** @typedef {import('./api.js').Album} Album */
/** @typedef {import('./api.js').AlbumRecipient} AlbumRecipient */
/** @typedef {import('./api.js').OwnedPhoto} OwnedPhoto */
/** @typedef {import('./api.js').PhotoRef} PhotoRef */

const KEPT_NOTE = 'Photos that you also shared in another way stay open.';

/** @param {string} name */
const fold = (name) => name.trim().normalize().toLowerCase();

/** @param {string} name */
export const findAlbum = (name) => owned.value?.albums.find((album) => fold(album.name) === fold(name));

/** @param {Album} album */
const photosOf = (album) => (owned.value?.photos ?? []).filter((photo) => photo.albums.includes(album.name));

/** @param {Album} album */
export const nameRecipients = (album) =>
  joinNames([...new Set(album.recipients.map((recipient) => recipient.name + describeKind(recipient)))]);

/** @param {AlbumRecipient} recipient A link is created only once there is a photo that it may open. */
function describeKind({ isLink, holder }) {
  if (!isLink) return '';
  return holder === null ? ' (planned link)' : ' (link)';
}

/** A field for the name of a new or an existing album. It says who will get the photos. */
export class AlbumField {
  constructor() {
    const names = (owned.value?.albums ?? []).map((album) => album.name).sort(compareNames);
    this.input = element('input', { maxlength: 64, autocomplete: 'off', list: 'album-names' });
    this.suggestions = element('datalist', { id: 'album-names' }, ...names.map((name) => element('option', { value: name })));
    this.note = element('p', { class: 'soft', 'aria-live': 'polite' });
    this.input.addEventListener('input', () => this.note.replaceChildren(this.describe()));
  }

  get name() {
    return this.existing?.name ?? this.input.value.trim();
  }

  get existing() {
    return findAlbum(this.input.value);
  }

  describe() {
    const album = this.existing;
    if (!album) return this.name ? 'This creates a new album.' : '';
    const locations = album.keepsLocation ? ' Its users see where they were taken.' : '';
    return album.recipients.length ? `The photos go to ${nameRecipients(album)}.${locations}` : 'Only you have this album.';
  }
}

/**
 * Adds photos to an album, and shows the summary.
 * @param {string} name
 * @param {import('./api.js').Terms & { photos: PhotoRef[] }} terms
 * @param {FormDialog} dialog
 * @param {BatchReport} report It may have the failures of an upload.
 * @returns {Promise<void>}
 */
export async function addToAlbum(name, terms, dialog, report = new BatchReport('added')) {
  const total = terms.photos.length + report.failureCount;
  const photos = keepShareable(terms.photos, report);
  if (!photos.length) return showSummary('', report);
  report.add(await withProgress(`Adding ${namePhotos(photos)} to ${name}`, (task) => editAlbum(name, { ...terms, photos }, task)));
  await refreshOwned();
  if (!report.isStopped) dialog.close();
  const album = findAlbum(name);
  const count = total - report.failureCount - report.withheld.filter(({ recipient }) => recipient === null).length;
  const added = count === terms.photos.length ? namePhotos(terms.photos) : plural(count, 'photo');
  const shared = album?.recipients.length ? `, which is shared with ${nameRecipients(album)}` : '';
  const everyone = album?.recipients.length ? `This gives them to ${nameRecipients(album)}, even if you ended someone's access to them.` : '';
  const repeat = () => confirmFirst(`Put ${namePhotos(photos)} back in ${name}?`, [paragraph(everyone || 'Only you have this album.')],
    'Put back', (confirmation) => addToAlbum(name, { photos, restore: true }, confirmation));
  const summary = count > 0 ? `Added ${added} to the album ${name}${shared}.${report.locationNote}` : '';
  return showSummary(summary, report, { label: 'Put back for everyone…', repeat });
}

/** @param {OwnedPhoto[]} photos */
export function openAddDialog(photos) {
  const dialog = new FormDialog('add-dialog');
  const album = new AlbumField();
  Object.assign(album.input, { required: true, pattern: '.*\\S.*' });
  const preview = previewSelect('blurred');
  const previewField = field('Preview for its future recipients', preview);
  album.input.addEventListener('input', () => previewField.toggleAttribute('hidden', Boolean(album.existing)));
  /** @param {Album} existing */
  const choice = ({ name }) => actionButton(name, () => {
    album.input.value = name;
    album.input.dispatchEvent(new Event('input'));
  });
  const choices = [...(owned.value?.albums ?? [])].sort((a, b) => compareNames(a.name, b.name)).map(choice);
  const add = () => addToAlbum(album.name, album.existing ? { photos } : { photos, isNew: true, preview: preview.value || undefined }, dialog);
  dialog.show([`Add ${namePhotos(photos)} to an album`],
    [field('New or existing album', album.input), element('div', { class: 'buttons choices' }, ...choices), album.note, previewField],
    [dialog.submitButton('Add', add)]);
}

/**
 * @param {OwnedPhoto[]} photos
 * @param {string | null} preferred The album in which they were selected.
 */
export function confirmRemovePhotos(photos, preferred) {
  const names = [...new Set(photos.flatMap((photo) => photo.albums))].sort(compareNames);
  const select = element('select', {}, ...names.map((name) => element('option', { value: name, selected: name === preferred }, name)));
  const members = () => photos.filter((photo) => photo.albums.includes(select.value));
  const consequences = element('div', { class: 'lines', 'aria-live': 'polite' });
  const update = () => {
    const album = findAlbum(select.value);
    const closing = album?.recipients.length ? [`This ends access through the album for ${nameRecipients(album)}. ${KEPT_NOTE}`] : [];
    const removal = `This removes ${namePhotos(members())} from ${select.value}, but not from your gallery.`;
    consequences.replaceChildren(...[removal, ...closing].map(paragraph));
  };
  select.addEventListener('change', update);
  update();
  confirmFirst('Remove from the album?', [names.length > 1 ? field('Album', select) : null, consequences], 'Remove', (dialog) => {
    const name = select.value;
    const remove = members().map((photo) => photo.members[name]);
    return endAccess(dialog, `Removed ${namePhotos(members())} from the album ${name}.`, (task) => editAlbum(name, { remove }, task));
  });
}

/** @type {(album: Album, recipient: AlbumRecipient) => void} */
function confirmRemoveRecipient(album, { name, isLink, holder }) {
  const link = holder === null ? null : owned.value?.holders[holder].link;
  // Only a number tells a link from a user with the same name.
  const remove = [link ? String(link.number) : name];
  const removesLink = isLink || album.recipients.some((other) => other.isLink && fold(other.name) === fold(name));
  const lines = [
    `${name} will no longer get this album's ${plural(photosOf(album).length, 'photo')}, or later ones.`,
    ...(removesLink ? [`The album's link for ${name} stops working for good.`] : []),
    KEPT_NOTE,
  ];
  confirmFirst(`Remove ${name} from ${album.name}?`, lines.map(paragraph), 'Remove',
    (dialog) => endAccess(dialog, `Removed ${name} from the album ${album.name}.`, (task) => editAlbum(album.name, { remove }, task)));
}

/** @param {Album} album */
function confirmDelete(album) {
  const closing = album.recipients.length ? [`This ends access through the album for ${nameRecipients(album)}. ${KEPT_NOTE}`] : [];
  confirmFirst(`Delete the album ${album.name}?`, ['Its photos stay in your gallery.', ...closing].map(paragraph), 'Delete album',
    (dialog) => endAccess(dialog, `Deleted the album ${album.name}.`, (task) => editAlbum(album.name, { delete: true }, task)));
}

/** @type {(album: Album, recipient: AlbumRecipient) => HTMLElement} */
function recipientRow(album, recipient) {
  const { name, isLink, views } = recipient;
  const holder = recipient.holder === null ? null : owned.value?.holders[recipient.holder];
  const openDialog = isLink ? openLinkDialog : openUserDialog;
  const change = () => openDialog({ album, photos: photosOf(album) }, { name, views: String(views ?? '') });
  /** @type {(text: string, action: () => unknown) => HTMLElement} */
  const button = (text, action) => {
    const label = `${text} ${isLink ? 'the link for ' : ''}${name}`;
    return actionButton(text, action, { 'aria-label': label, 'data-key': label });
  };
  return element('li', {},
    element('p', {}, element('bdi', { class: 'name' }, name), element('span', { class: 'soft' }, describeKind(recipient)),
      `: ${views === null ? 'unlimited views' : `${plural(views, 'view')} per photo`}`),
    holder?.link ? element('p', { class: 'soft' }, `Expires ${formatTime(holder.link.until)}.`) : null,
    isLink && !holder ? element('p', { class: 'soft' }, 'It does not exist yet, because the album has no photo that it may open.') : null,
    buttonRow(holder ? copyLinkButton(holder) : null, button(isLink && !holder ? 'Create' : 'Change', change), button('Remove', () => confirmRemoveRecipient(album, recipient))));
}

let redrawOpenAlbum = () => {};
owned.subscribe(() => redrawOpenAlbum());

/** @param {string} name */
export function openAlbumDialog(name) {
  const dialog = new FormDialog('album-dialog');
  const content = element('div', { class: 'lines' });
  redrawOpenAlbum = () => {
    const album = findAlbum(name);
    if (!album) return dialog.close();
    const target = { album, photos: photosOf(album) };
    const rows = album.recipients.map((recipient) => recipientRow(album, recipient));
    const edited = target.photos.filter((photo) => photo.outdatedAlbums.includes(name));
    return redraw(content, [
      edited.length ? paragraph(`You have edited ${namePhotos(edited)}, but the album still gives everyone the earlier version.`) : null,
      edited.length ? actionButton('Use the latest version', () => addToAlbum(name, { photos: edited }, dialog), { class: 'main' }) : null,
      element('p', { class: 'soft' }, `${plural(target.photos.length, 'photo')}. ${rows.length ? 'Shared with:' : 'Only you have this album.'}`),
      element('ul', { class: 'access' }, ...rows),
      buttonRow(
        actionButton('Add users', () => openUserDialog(target), { class: 'main', 'data-key': 'users' }),
        actionButton('Create link', () => openLinkDialog(target), { class: 'main', 'data-key': 'link' }),
        actionButton('Delete album', () => confirmDelete(album), { 'data-key': 'delete' })),
    ]);
  };
  redrawOpenAlbum();
  dialog.show(['Album ', isolate(name)], [content], [], 'Close');
}
