// @ts-check
// The gallery's entry point. It starts the other modules, switches between the pages, and displays the loading, error
// and empty states.
import { byId, paragraph } from './controls.js';
import { drawGrid, startGrid } from './grid.js';
import { startInbox } from './inbox.js';
import { drawPeople, startPeople } from './people.js';
import { endSelection } from './selection.js';
import { inbox, owned, received, resources, startLoading } from './store.js';
import { describeError } from './text.js';
import { startUploads } from './upload.js';

function drawPageState() {
  const error = resources.find((resource) => resource.error)?.error;
  const isLoaded = resources.every((resource) => resource.value);
  const hasContent = received.value?.length || owned.value?.photos.length || owned.value?.albums.length
    || inbox.value?.items.some((item) => !item.isOutgoing);
  byId('load-error').replaceChildren(...(error ? [paragraph(describeError(error))] : []));
  byId('empty').hidden = !isLoaded || Boolean(hasContent);
  byId('select').hidden = !owned.value?.photos.length || byId('library').hidden;
  if (!inbox.value) return;
  document.title = `${inbox.value.userName}'s gallery`;
  byId('title').textContent = document.title;
}

/** @param {string} shown The ID of the page's section. */
function showPage(shown) {
  for (const id of ['library', 'people']) {
    byId(id).hidden = id !== shown;
    byId(`show-${id}`).setAttribute('aria-current', id === shown ? 'page' : 'false');
  }
  /** @type {HTMLInputElement} */ (byId('search')).value = '';
  endSelection();
  drawPageState();
  drawGrid();
  drawPeople();
  scrollTo(0, 0);
}

for (const id of ['library', 'people']) byId(`show-${id}`).addEventListener('click', () => showPage(id));
// Others may have opened photos since the last load.
byId('show-people').addEventListener('click', () => owned.loading ?? owned.refresh());

// A held key presses a button only once.
addEventListener('keydown', (event) => {
  if (event.repeat && ['Enter', ' '].includes(event.key) && event.target instanceof HTMLButtonElement) event.preventDefault();
}, true);

resources.forEach((resource) => resource.subscribe(drawPageState));
startInbox();
startGrid();
startPeople();
startUploads();
startLoading().then(() => byId('loading').remove());
