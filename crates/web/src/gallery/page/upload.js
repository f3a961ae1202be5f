// @ts-check
// Adds photos: the file picker, drag and drop, and the dialog that encrypts the files and says who gets them.
import { showSummary } from './actions.js';
import { AlbumField, addToAlbum } from './albums.js';
import { encryptAndOffer } from './api.js';
import { element } from './common.js';
import { actionButton, byId, checkbox, field, isolate, notify } from './controls.js';
import { FormDialog } from './dialog.js';
import { UserFields, openLinkDialog } from './share_dialog.js';
import { inbox, refreshAll } from './store.js';
import { BatchReport, describeError, joinNames, listNames, namePhotos, plural } from './text.js';

/** @typedef {import('./api.js').Terms} Terms */

/** @type {FormDialog | null} */
let lastDialog = null;

/** @param {number} bytes */
const mebibytes = (bytes) => `${(bytes / 2 ** 20).toFixed()} MiB`;

/** @param {File[]} files */
function openUploadDialog(files) {
  lastDialog?.close();
  const dialog = new FormDialog('upload-dialog');
  lastDialog = dialog;
  const users = new UserFields();
  const album = new AlbumField();
  const names = element('p', { class: 'soft' });
  const showFiles = () => {
    dialog.title.textContent = `Add ${plural(files.length, 'photo')}`;
    names.replaceChildren(isolate(listNames(files.map((file) => file.name))));
  };

  /** @type {(batch: File[], terms: Terms, recipients: string[]) => Promise<void>} */
  const addAndShare = async (batch, terms, recipients) => {
    const wasOpen = dialog.isOpen;
    const { photos, report, failed, withheld } = await encryptFiles(batch, terms, () => dialog.isOpen || !wasOpen);
    // The files that failed stay selected, so that the user can correct a recipient and retry.
    files = failed;
    if (failed.length) showFiles();
    else dialog.close();
    const served = recipients.filter((recipient) => report.countDelivered(batch.length, recipient) > 0);
    const offered = served.length ? ` and offered to ${joinNames(served)}` : '';
    const summary = `${namePhotos(photos)} ${photos.length === 1 ? 'was' : 'were'} added${offered}.${report.locationNote}`;
    const repeat = () => addAndShare(withheld, { ...terms, restore: true }, recipients);
    showSummary(photos.length ? summary : '', report, { label: 'Give back and share', repeat });
    await refreshAll();
  };
  const add = async () => {
    const terms = { to: users.quotas, preview: users.preview.value || undefined, keepLocation: users.keepLocation.checked };
    if (!album.name) return addAndShare(files, terms, users.recipients);
    const [name, albumTerms] = [album.name, album.existing ? {} : { ...terms, isNew: true }];
    const { photos, report } = await encryptFiles(files, {}, () => dialog.isOpen);
    if (photos.length && dialog.isOpen && !report.isStopped) return addToAlbum(name, { ...albumTerms, photos }, dialog, report);
    showSummary('', report);
    return refreshAll();
  };
  const createLink = async () => {
    const { photos, report } = await encryptFiles(files, {}, () => dialog.isOpen);
    await refreshAll();
    if (photos.length && dialog.isOpen && !report.isStopped) {
      dialog.close();
      openLinkDialog({ photos }, { name: users.names.value, views: users.views.value });
    }
    if (report.tone !== 'good') showSummary('', report);
  };

  const submit = dialog.submitButton('Add', add);
  const linkButton = actionButton('Add and create link', createLink);
  const userSettings = element('div', { class: 'settings' },
    field('Recipients (registered users, optional)', users.names),
    element('div', { class: 'fields' }, field('Views per photo', users.views), field('Preview', users.preview)),
    checkbox(users.keepLocation, 'Let these recipients see where the photos were taken'));
  const update = () => {
    // An existing album has its own recipients. Another one would get all of its photos.
    userSettings.hidden = Boolean(album.existing);
    linkButton.hidden = Boolean(album.name);
    const recipientCount = album.existing?.recipients.length ?? users.recipients.length;
    submit.replaceChildren(recipientCount ? 'Add and share' : 'Add');
  };
  dialog.form.addEventListener('input', update);
  dialog.show([], [
    names,
    userSettings,
    users.suggestions,
    field('Album (new or existing, optional)', album.input),
    album.suggestions,
    album.note,
  ], [submit, linkButton]);
  showFiles();
  update();
  users.names.focus();
}

/**
 * @param {File[]} files
 * @param {Terms} terms
 * @param {() => boolean} isWanted False once the user has closed the dialog, which skips the remaining files.
 */
async function encryptFiles(files, terms, isWanted) {
  const maxBytes = inbox.value?.maxImageBytes ?? Infinity;
  const report = new BatchReport('added');
  /** @type {{ photos: import('./api.js').PhotoRef[], failed: File[], withheld: File[] }} */
  const { photos, failed, withheld } = { photos: [], failed: [], withheld: [] };
  for (const [index, file] of files.entries()) {
    if (!isWanted()) break;
    const bar = element('progress', { max: files.length, value: index, 'aria-label': 'Encrypting' });
    notify(`Encrypting ${file.name}${files.length > 1 ? ` (${index + 1} of ${files.length})` : ''}…`, 'busy', [bar]);
    if (file.size > maxBytes) {
      report.addFailure(file.name, `the file is ${mebibytes(file.size)}, but the limit is ${mebibytes(maxBytes)}`);
      failed.push(file);
      continue;
    }
    const result = await encryptAndOffer(file, terms).catch((error) => report.stop(describeError(error)));
    if (result) report.add(result);
    if (!result || report.isStopped) {
      failed.push(...files.slice(index));
      break;
    }
    if (result.failures.length) failed.push(file);
    else if (result.image) photos.push({ name: file.name, image: result.image, isShareable: true });
    if (result.withheld.length) withheld.push(file);
  }
  return { photos, report, failed, withheld };
}

export function startUploads() {
  const picker = /** @type {HTMLInputElement} */ (byId('files'));
  for (const id of ['add', 'add-first']) byId(id).addEventListener('click', () => picker.click());
  picker.addEventListener('change', () => {
    if (picker.files?.length) openUploadDialog([...picker.files]);
    picker.value = '';
  });
  for (const type of /** @type {const} */ (['dragover', 'dragleave', 'drop'])) {
    document.addEventListener(type, (event) => {
      if (!event.dataTransfer?.types.includes('Files')) return;
      event.preventDefault();
      // A drop must not replace a dialog whose upload is running.
      const canDrop = !document.querySelector('dialog[open] [aria-busy]');
      document.body.classList.toggle('dragging', canDrop && type === 'dragover');
      if (canDrop && event.dataTransfer.files.length && type === 'drop') openUploadDialog([...event.dataTransfer.files]);
    });
  }
}
