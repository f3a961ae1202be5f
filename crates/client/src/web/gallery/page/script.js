// @ts-check
// The gallery's entry point. It starts the other modules, and displays the loading, error and empty states.
import { byId, paragraph } from './controls.js';
import { startGrid } from './grid.js';
import { startInbox } from './inbox.js';
import { inbox, owned, received, resources, startLoading } from './store.js';
import { describeError } from './text.js';
import { startUploads } from './upload.js';

function drawPageState() {
  const error = resources.find((resource) => resource.error)?.error;
  const isLoaded = resources.every((resource) => resource.value);
  const hasContent = received.value?.length || owned.value?.length || inbox.value?.items.some((item) => !item.isOutgoing);
  byId('load-error').replaceChildren(...(error ? [paragraph(describeError(error))] : []));
  byId('empty').hidden = !isLoaded || Boolean(hasContent);
  if (!inbox.value) return;
  document.title = `${inbox.value.userName}'s gallery`;
  byId('title').textContent = document.title;
}

// A held key presses a button only once.
addEventListener('keydown', (event) => {
  if (event.repeat && ['Enter', ' '].includes(event.key) && event.target instanceof HTMLButtonElement) event.preventDefault();
}, true);

resources.forEach((resource) => resource.subscribe(drawPageState));
startInbox();
startGrid();
startUploads();
startLoading().then(() => byId('loading').remove());
