// What the programs on official clients for Node share: their output, waiting, and `main`.
'use strict';

const { existsSync } = require('node:fs');
const { text } = require('node:stream/consumers');

const WAIT_MS = 60_000;
const KILL_COUNT = 600;
const KILL_AT = 200;
const KILL_LIMIT_MS = 120_000;
const PAUSE_MS = 10;

const logger = { debug() {}, info() {}, warn: console.error, error: console.error };

class NotInClientError extends Error {}

const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));

// Only whole lines go out: one write for each.
const output = record => process.stdout.write(JSON.stringify(record) + '\n');

function check(condition, otherwise) {
  if (!condition) throw new Error(otherwise);
}

async function until(what, condition, limitMs = WAIT_MS) {
  const deadline = Date.now() + limitMs;
  while (!condition()) {
    check(Date.now() < deadline, `not within ${limitMs} ms: ${what}`);
    await sleep(20);
  }
}

function absent(why) {
  return async () => {
    throw new NotInClientError(why);
  };
}

// Nothing that was acknowledged is lost, and a consumer sees all of it. `send` gets a body and says
// whether it was acknowledged, or throws.
async function sendWhileTheLeaderDies(send, seen) {
  const acknowledged = [];
  let failures = 0;
  const deadline = Date.now() + KILL_LIMIT_MS;
  for (let at = 0; acknowledged.length < KILL_COUNT; at++) {
    check(Date.now() < deadline, `only ${acknowledged.length} sent`);
    if (at === KILL_AT) output({ event: 'kill-leader' });
    try {
      if (await send(`m${at}`)) acknowledged.push(`m${at}`);
    } catch (error) {
      failures += 1;
    }
    await sleep(PAUSE_MS);
  }
  await until('all consumed', () => acknowledged.every(body => seen.has(body)), KILL_LIMIT_MS);
  return `${KILL_COUNT} acknowledged, all consumed; ${failures} sends failed`;
}

// Reports a delivery in the case `recovery`, and returns whether it succeeds.
async function handle(kind, name, offset) {
  output({ event: 'received', group: kind, name, offset });
  while (existsSync(`${kind}.${name}.hold`)) await sleep(100);
  return !existsSync(`${kind}.${name}.fail`);
}

const endOfInput = () => text(process.stdin);

async function run(name, wanted, setting) {
  let verdict = 'yes';
  let detail;
  try {
    detail = await (wanted || absent('the program has no such case'))(setting);
  } catch (error) {
    verdict = error instanceof NotInClientError ? 'absent' : 'no';
    detail = error.message;
    if (verdict === 'no') console.error(error);
  }
  output({ case: name, verdict, detail });
  await setting.close();
}

// Runs the cases that the command line names, side by side, and ends the process.
async function main(cases, Setting) {
  const [ address, prefix, ...names ] = process.argv.slice(2);
  if (!names.length) {
    console.error('usage: node main.js ADDRESS PREFIX CASE...');
    process.exit(2);
  }
  await Promise.all(names.map(name => run(name, cases[name], new Setting(address, prefix, name))));
  process.exit(0);
}

module.exports = {
  PAUSE_MS, WAIT_MS, absent, check, endOfInput, handle, logger, main, output,
  sendWhileTheLeaderDies, sleep, until,
};
