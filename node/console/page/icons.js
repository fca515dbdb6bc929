import { svg } from './dom.js';

const shapes = {
  ok: 'M8 2a6 6 0 1 0 0 12a6 6 0 1 0 0-12z',
  warn: 'M8 2L15 14H1z',
  bad: 'M3 3H13V13H3z',
  off: 'M8 3.5a4.5 4.5 0 1 0 0 9a4.5 4.5 0 1 0 0-9z',
};

const labels = { ok: 'Good', warn: 'Warning', bad: 'Error', off: 'Inactive' };

// statusIcon shows a status level by shape as well as by color, for color-blind users.
export const statusIcon = (level) => svg('svg', { viewBox: '0 0 16 16', class: `mark ${level}`, role: 'img', 'aria-label': labels[level] }, svg('path', { d: shapes[level] }));
