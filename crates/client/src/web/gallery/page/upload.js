// @ts-check
// Adds photos: the file picker, drag and drop, and the dialog that encrypts and offers the files.
import { UNLIMITED_VIEWS, encryptAndOffer } from './api.js';
import { element } from './common.js';
import { actionButton, buttonRow, byId, field, isolate, notify, previewSelect, reportElements, statusArea } from './controls.js';
import { openLinkDialog } from './link_dialog.js';
import { inbox, refreshAll } from './store.js';
import { BatchReport, listNames, plural } from './text.js';

/** @typedef {{ recipients: string[], views: string, preview?: string, keepLocation: boolean }} Terms */

const dialog = /** @type {HTMLDialogElement} */ (byId('upload-dialog'));

/** @param {number} bytes */
const mebibytes = (bytes) => `${(bytes / 2 ** 20).toFixed()} MiB`;

/** @param {File[]} files */
function openUploadDialog(files) {
  const recipients = element('input', { placeholder: 'bob, carol', autocapitalize: 'none', autocomplete: 'off', spellcheck: 'false' });
  const views = element('input', { type: 'number', min: 1, max: UNLIMITED_VIEWS, value: 1, required: true });
  const preview = previewSelect('blurred');
  const keepLocation = element('input', { type: 'checkbox' });
  const [title, names] = [element('h2', { id: 'upload-title' }), element('p', { class: 'soft' })];
  const showFiles = () => {
    title.textContent = `Add ${plural(files.length, 'photo')}`;
    names.replaceChildren(isolate(listNames(files.map((file) => file.name))));
  };

  const encrypt = async () => {
    if (!form.reportValidity()) return;
    const terms = {
      recipients: recipients.value.split(/[,;]/).map((name) => name.trim()).filter(Boolean),
      views: views.value,
      preview: preview.value || undefined,
      keepLocation: keepLocation.checked,
    };
    const isWanted = () => dialog.open && form.isConnected;
    const { summary, report, failed } = await encryptFiles(files, terms, isWanted);
    if (failed.length) {
      // The files that failed stay selected, so that the user can correct a recipient and retry.
      files = failed;
      showFiles();
    } else if (isWanted()) {
      dialog.close();
    }
    notify(summary, report.tone, reportElements(report));
    await refreshAll();
  };
  const submit = actionButton('Encrypt', encrypt, { type: 'submit', class: 'main' });
  recipients.addEventListener('input', () => submit.replaceChildren(recipients.value.trim() ? 'Encrypt and share' : 'Encrypt'));
  const createLink = () => {
    dialog.close();
    openLinkDialog(files, { recipient: recipients.value, views: views.value });
  };
  const form = element('form', { onsubmit: (/** @type {Event} */ event) => event.preventDefault() },
    title,
    names,
    field('Recipients (registered users, optional)', recipients),
    element('div', { class: 'fields' }, field('Views per photo', views), field('Preview', preview)),
    element('label', { class: 'check' }, keepLocation, 'Let these recipients see where the photos were taken'),
    statusArea(),
    buttonRow(submit, actionButton('Create link', createLink), actionButton('Cancel', () => dialog.close())));
  showFiles();
  dialog.replaceChildren(form);
  if (!dialog.open) dialog.showModal();
  recipients.focus();
}

/**
 * @param {File[]} files
 * @param {Terms} terms
 * @param {() => boolean} isWanted False once the user has closed the dialog, which skips the remaining files.
 */
async function encryptFiles(files, { recipients, views, preview, keepLocation }, isWanted) {
  // As on the command line, `bob=3` sets one recipient's quota.
  const quotas = recipients.map((recipient) => (recipient.includes('=') ? recipient : `${recipient}=${views}`)).join(',');
  const maxBytes = inbox.value?.maxImageBytes ?? Infinity;
  const report = new BatchReport('encrypted');
  const encrypted = [];
  const failed = [];
  for (const [index, file] of files.entries()) {
    if (!isWanted()) break;
    notify(`Encrypting ${file.name}${files.length > 1 ? ` (${index + 1} of ${files.length})` : ''}…`, 'busy');
    try {
      if (file.size > maxBytes) throw new Error(`the file is ${mebibytes(file.size)}, but the limit is ${mebibytes(maxBytes)}`);
      const result = await encryptAndOffer(file, quotas, preview, keepLocation);
      encrypted.push({ name: file.name, ...result });
      report.addWarnings(result.warnings);
    } catch (error) {
      failed.push(file);
      report.addFailure(file.name, error);
    }
  }
  const isOffered = recipients.length > 0 && encrypted.every((result) => result.is_offered);
  const offered = isOffered ? ` and offered to ${recipients.map((recipient) => recipient.split('=')[0]).join(' and ')}` : '';
  const [first] = encrypted;
  const subject = encrypted.length === 1
    ? `${first.name} was ${first.already_encrypted ? 'already ' : ''}encrypted as ${first.file}`
    : `${encrypted.length} photos were encrypted`;
  const cleaned = encrypted.filter((result) => result.location_removed).length;
  const locations = cleaned ? ` The location was removed from ${plural(cleaned, 'photo')}.` : '';
  return { summary: first ? `${subject}${offered}.${locations}` : '', report, failed };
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
