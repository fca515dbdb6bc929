import { h } from './dom.js';

const box = document.getElementById('ask');
const line = document.getElementById('said');

// ask returns whether the person agrees. What is said names what would be lost.
export function ask(title, text, yes) {
  return new Promise((resolve) => {
    const answer = (value) => () => { box.close(); resolve(value); };
    box.replaceChildren(
      h('h2', { id: 'ask-title' }, title),
      h('p', {}, text),
      h('div', { class: 'buttons' },
        h('button', { autofocus: true, onclick: answer(false) }, 'Cancel'),
        h('button', { class: 'danger', onclick: answer(true) }, yes)),
    );
    box.oncancel = () => resolve(false);
    box.showModal();
  });
}

let silence;

// say tells what became of something, for a while.
export function say(text, bad = false) {
  line.textContent = text;
  line.className = bad ? 'shown bad' : 'shown';
  clearTimeout(silence);
  silence = setTimeout(() => { line.className = ''; }, bad ? 12000 : 5000);
}

// attempt runs what a button does, and tells why it failed.
export async function attempt(button, action) {
  button.disabled = true;
  try {
    await action();
  } catch (failed) {
    say(failed.message, true);
  } finally {
    button.disabled = false;
  }
}
