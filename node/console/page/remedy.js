// @ts-check
// The display of the doctor's remedies, which are sentences that contain commands.
import { h } from './dom.js';

// A quoted part of an argument holds a user's text, so nothing in it ends the command. The shell writes an apostrophe as '\''.
const quoted = /(?<=[ =]|\\')\$?'[^']*'/;

// A command ends where the sentence continues. A word that a flag follows is an argument.
const commandEnd = /[,;:] | \(| (?:again|has|if|in|or|shows|when|with) (?!--)| t?here(?:$|[,;]| (?!--))|$/;

const command = new RegExp(`(starling [a-z](?:${quoted.source}|.)*?)(?=${commandEnd.source})`);

/**
 * formatRemedy formats the starling commands in a remedy as code.
 * @param {string} text
 */
export const formatRemedy = (text) => text.split(command).map((part, i) => (i % 2 ? h('code', {}, part) : part));
