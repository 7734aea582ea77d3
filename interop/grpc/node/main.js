// Runs named cases on the official Node client that speaks gRPC and prints one JSON line for each.
//
// Usage: node main.js ENDPOINTS PREFIX CASE...; the topics PREFIX-CASE exist already.
'use strict';

const { once } = require('node:events');
const { createInterface } = require('node:readline');

const {
  ConsumeResult, FilterExpression, Producer, PushConsumer, SimpleConsumer,
} = require('rocketmq-client-nodejs');

const {
  WAIT_MS, check, endOfInput, handle, logger, main, output, sendWhileTheLeaderDies, sleep, until,
} = require('../../harness/harness');

const AWAIT_MS = 3_000;
const INVISIBLE_MS = 30_000;
const BATCH = 16;
const LATE_MS = 3_000;
const CHECK_MS = 150_000;
const COUNT = 50;
// What a push consumer gets before its case begins: a new group starts at the newest message.
const PROBE = 'probe';
const SQL = 2;
const COMMIT = 1;
const ROLLBACK = 2;

// Counts bodies.
class Collection extends Map {
  add(body) {
    this.set(body, (this.get(body) || 0) + 1);
    return this.get(body);
  }

  // Fails unless these were seen, once each, and no others but probes.
  exactly(...wanted) {
    const seen = [ ...this ].filter(([ body ]) => body !== PROBE);
    const isRight = seen.length === wanted.length && wanted.every(body => this.get(body) === 1);
    check(isRight, `wanted ${wanted}, seen: ${seen}`);
  }
}

// What a case works with: names of its own, and clients that are closed after it.
class Setting {
  constructor(endpoints, prefix, name) {
    // This client takes one address only.
    this.endpoints = endpoints.split(';')[0];
    this.topic = `${prefix}-${name}`;
    this.group = `${this.topic}-group`;
    this.clients = [];
  }

  async start(Client, options) {
    const client = new Client({
      endpoints: this.endpoints,
      logger,
      namespace: '',
      sslEnabled: process.env.TLS === 'true',
      ...(process.env.ACCESS_KEY && {
        sessionCredentials: {
          accessKey: process.env.ACCESS_KEY,
          accessSecret: process.env.SECRET_KEY,
        },
      }),
      ...options,
    });
    await client.startup();
    this.clients.push(client);
    return client;
  }

  producer(more = {}) {
    return this.start(Producer, { topics: [ this.topic ], ...more });
  }

  // Lets the consumer look once, so that its group has a position.
  async simple(filter = '*') {
    const consumer = await this.consumer(filter);
    const found = await consumer.receive(BATCH, INVISIBLE_MS);
    check(found.length === 0, `a new topic has ${found.length} messages`);
    return consumer;
  }

  consumer(filter = '*') {
    return this.start(SimpleConsumer, {
      consumerGroup: this.group,
      subscriptions: new Map([[ this.topic, filter ]]),
      awaitDuration: AWAIT_MS,
    });
  }

  push(consume) {
    return this.start(PushConsumer, {
      consumerGroup: this.group,
      subscriptions: new Map([[ this.topic, '*' ]]),
      messageListener: { consume },
    });
  }

  // Sends probes until the listener got one.
  async settle(producer, seen) {
    const deadline = Date.now() + WAIT_MS;
    while (!seen.has(PROBE)) {
      check(Date.now() < deadline, `not within ${WAIT_MS} ms: a push consumer's first message`);
      await producer.send(this.message(PROBE));
      await sleep(500);
    }
  }

  message(body, more = {}) {
    return { topic: this.topic, body: Buffer.from(body), ...more };
  }

  async close() {
    for (const client of this.clients) {
      await Promise.race([ client.shutdown().catch(error => console.error(error)), sleep(10_000) ]);
    }
  }
}

// Receives and acknowledges until a condition holds.
async function collect(consumer, seen, what, condition) {
  const deadline = Date.now() + WAIT_MS;
  while (!condition()) {
    check(Date.now() < deadline, `not within ${WAIT_MS} ms: ${what}; seen: ${[ ...seen ]}`);
    for (const message of await consumer.receive(BATCH, INVISIBLE_MS)) {
      seen.add(message.body.toString());
      await consumer.ack(message);
    }
  }
}

// These come, and a further look finds nothing else.
async function exactly(consumer, ...wanted) {
  const seen = new Collection();
  await collect(consumer, seen, 'all', () => wanted.every(body => seen.has(body)));
  await nothing(consumer);
  seen.exactly(...wanted);
  return wanted.join(', ');
}

async function nothing(consumer) {
  const more = await consumer.receive(BATCH, INVISIBLE_MS);
  check(more.length === 0, `${more.map(message => message.body)} came too`);
}

async function first(consumer) {
  const deadline = Date.now() + WAIT_MS;
  while (Date.now() < deadline) {
    const found = await consumer.receive(BATCH, INVISIBLE_MS);
    if (found.length) return found[0];
  }
  throw new Error(`not within ${WAIT_MS} ms: a message`);
}

// What was sent is received once, acknowledged, and gone.
async function simple(setting) {
  const consumer = await setting.simple();
  const producer = await setting.producer();
  const receipt = await producer.send(setting.message('hello'));
  const message = await first(consumer);
  check(message.messageId === receipt.messageId && message.body.toString() === 'hello',
    `sent ${receipt.messageId}, received ${message.messageId}: ${message.body}`);
  await consumer.ack(message);
  await nothing(consumer);
  return 'sent, received, acknowledged, gone';
}

// Every field comes back as it was given.
async function send(setting) {
  const consumer = await setting.simple();
  const producer = await setting.producer();
  const ids = new Map();
  for (let at = 0; at < COUNT; at++) {
    const properties = new Map([[ 'number', `${at}` ]]);
    const keys = [ 'order', `key${at}` ];
    const message = setting.message(`m${at}`, { tag: 'colour', keys, properties });
    ids.set((await producer.send(message)).messageId, at);
  }
  const deadline = Date.now() + WAIT_MS;
  while (ids.size) {
    check(Date.now() < deadline, `${ids.size} of ${COUNT} are missing`);
    for (const message of await consumer.receive(BATCH, INVISIBLE_MS)) {
      const at = ids.get(message.messageId);
      ids.delete(message.messageId);
      const { body, tag, keys, properties, deliveryAttempt } = message;
      const came = [ body, tag, keys.join(), properties.get('number'), deliveryAttempt ].join(' ');
      check(came === `m${at} colour order,key${at} ${at} 1`, `${at} came back as ${came}`);
      await consumer.ack(message);
    }
  }
  return `${COUNT} sent and read back, with tag, keys and properties`;
}

// A message whose time was changed comes again after that time, and not before.
async function invisible(setting) {
  const consumer = await setting.simple();
  const producer = await setting.producer();
  await producer.send(setting.message('again'));
  const message = await first(consumer);
  const changed = Date.now();
  await consumer.changeInvisibleDuration(message, 4_000);
  const again = await first(consumer);
  const afterMs = Date.now() - changed;
  check(afterMs > 3_900 && again.deliveryAttempt === 2,
    `after ${afterMs} ms, attempt ${again.deliveryAttempt}`);
  await consumer.ack(again);
  return `came again after ${(afterMs / 1_000).toFixed(1)} s`;
}

// Two members share a topic, and each message comes to one of them.
async function push(setting) {
  const seen = [ new Collection(), new Collection() ];
  for (const mine of seen) {
    await setting.push(async message => {
      mine.add(message.body.toString());
      return ConsumeResult.SUCCESS;
    });
  }
  const producer = await setting.producer();
  for (const mine of seen) await setting.settle(producer, mine);
  for (let at = 0; at < COUNT; at++) await producer.send(setting.message(`m${at}`));
  const times = at => seen.reduce((sum, mine) => sum + (mine.get(`m${at}`) || 0), 0);
  const all = [ ...Array(COUNT).keys() ];
  await until('all', () => all.every(times));
  for (const at of all) check(times(at) === 1, `m${at} came ${times(at)} times`);
  return `${COUNT} messages to two members, each to one`;
}

async function filterTag(setting) {
  const consumer = await setting.simple('red || blue');
  const producer = await setting.producer();
  for (const tag of [ 'red', 'green', 'blue', 'redder' ]) {
    await producer.send(setting.message(`is ${tag}`, { tag }));
  }
  return exactly(consumer, 'is red', 'is blue');
}

async function filterSql(setting) {
  const expression = "amount BETWEEN 10 AND 20 AND country IN ('CH', 'FR')";
  const consumer = await setting.simple(new FilterExpression(expression, SQL));
  const producer = await setting.producer();
  const data = [[ '5', 'CH' ], [ '15', 'CH' ], [ '15', 'DE' ], [ '20', 'FR' ], [ '21', 'FR' ]];
  for (const [ amount, country ] of data) {
    const properties = new Map(Object.entries({ amount, country }));
    await producer.send(setting.message(amount + country, { properties }));
  }
  return exactly(consumer, '15CH', '20FR');
}

// In each message group strictly in order, although one message fails at first.
async function fifo(setting) {
  const groups = 4;
  const each = 15;
  const seen = new Collection();
  const order = new Map();
  await setting.push(async message => {
    const body = message.body.toString();
    if (seen.add(body) === 1 && body === 'g0/5') return ConsumeResult.FAILURE;
    const [ group ] = body.split('/');
    order.set(group, [ ...(order.get(group) || []), body ]);
    return ConsumeResult.SUCCESS;
  });
  const producer = await setting.producer();
  await setting.settle(producer, seen);
  for (let at = 0; at < each; at++) {
    for (let group = 0; group < groups; group++) {
      await producer.send(setting.message(`g${group}/${at}`, { messageGroup: `g${group}` }));
    }
  }
  const names = [ ...Array(groups).keys() ].map(group => `g${group}`);
  await until('all', () => names.every(name => (order.get(name) || []).length >= each));
  for (const name of names) {
    const wanted = [ ...Array(each).keys() ].map(at => `${name}/${at}`).join();
    check(order.get(name).join() === wanted, order.get(name).join());
  }
  return `${groups} groups of ${each} in order, one message the second time`;
}

async function delay(setting) {
  const consumer = await setting.simple();
  const producer = await setting.producer();
  const due = Date.now() + 7_000;
  await producer.send(setting.message('later', { deliveryTimestamp: new Date(due) }));
  await first(consumer);
  const lateMs = Date.now() - due;
  check(lateMs >= -1 && lateMs < LATE_MS, `${lateMs} ms from its time`);
  return `${lateMs} ms after its time`;
}

// Of two delayed messages one is taken back, and only the other comes.
async function recall(setting) {
  const consumer = await setting.simple();
  const producer = await setting.producer();
  const deliveryTimestamp = new Date(Date.now() + 8_000);
  const { messageId, recallHandle } =
    await producer.send(setting.message('recalled', { deliveryTimestamp }));
  await producer.send(setting.message('kept', { deliveryTimestamp }));
  const receipt = await producer.recallMessage(setting.topic, recallHandle);
  check(receipt.messageId === messageId, `recalled ${receipt.messageId}, not ${messageId}`);
  return exactly(consumer, 'kept');
}

// Decided at once, or by the checker when the broker asks.
async function transaction(setting) {
  const consumer = await setting.simple();
  const checks = new Collection();
  const checker = {
    async check(message) {
      checks.add(message.body.toString());
      return message.body.toString().endsWith('commit') ? COMMIT : ROLLBACK;
    },
  };
  const producer = await setting.producer({ checker });
  for (const body of [ 'rollback', 'unknown-rollback', 'unknown-commit', 'commit' ]) {
    const open = producer.beginTransaction();
    await producer.send(setting.message(body), open);
    if (body === 'commit') await open.commit();
    if (body === 'rollback') await open.rollback();
  }
  const seen = new Collection();
  await collect(consumer, seen, 'the committed one', () => seen.has('commit'));
  await until('both are checked', () => checks.size === 2, CHECK_MS);
  await collect(consumer, seen, 'the checked one', () => seen.has('unknown-commit'));
  await nothing(consumer);
  seen.exactly('commit', 'unknown-commit');
  return 'committed, rolled back, and both after a check-back';
}

// Tried again, and given up after the group's three tries. The runner looks for the dead letter,
// while the consumer lives: a message is given up when the broker would give it out once more.
async function retryDlq(setting) {
  const seen = new Collection();
  await setting.push(async message => {
    const body = message.body.toString();
    seen.add(body);
    seen.add(`${body}${message.deliveryAttempt}`);
    const fails = body === 'never' || (body === 'second' && message.deliveryAttempt === 1);
    return fails ? ConsumeResult.FAILURE : ConsumeResult.SUCCESS;
  });
  const producer = await setting.producer();
  await setting.settle(producer, seen);
  for (const body of [ 'never', 'second' ]) await producer.send(setting.message(body));
  await until('the second and the third try', () => seen.has('second2') && seen.has('never3'));
  output({ event: 'dead-letters', group: setting.group });
  const [ letters ] = await once(process.stdin, 'data');
  check(`${letters}` === 'never\n', `dead letters: ${letters}`);
  return 'retried, and a dead letter after 3 tries';
}

// Nothing that was acknowledged is lost, and the consumer sees all of it.
async function leaderKilled(setting) {
  const seen = new Collection();
  await setting.push(async message => {
    seen.add(message.body.toString());
    return ConsumeResult.SUCCESS;
  });
  const producer = await setting.producer();
  await setting.settle(producer, seen);
  return await sendWhileTheLeaderDies(body => producer.send(setting.message(body)), seen);
}

// Sends and receives each time the runner says so (`send`, `receive SECONDS`), and tells how that
// went, until its input ends.
async function told(setting) {
  let producer;
  let consumer;
  for await (const line of createInterface({ input: process.stdin })) {
    const [ command, seconds ] = line.split(' ');
    try {
      if (command === 'send') {
        producer = producer || await setting.producer();
        await producer.send(setting.message('told'));
      } else {
        consumer = consumer || await setting.consumer();
        const deadline = Date.now() + 1_000 * seconds;
        while (!(await consumer.receive(BATCH, INVISIBLE_MS)).length) {
          check(Date.now() < deadline, 'nothing comes');
        }
      }
      output({ event: 'done' });
    } catch (error) {
      output({ event: 'refused', why: String(error) });
    }
  }
  return 'told';
}

// Consumes until standard input ends, as interop/sites/recovery.py describes.
async function recovery(setting) {
  await setting.push(async message => {
    const isDone = await handle('push', message.body.toString(), message.offset);
    return isDone ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE;
  });
  await endOfInput();
  return 'ended';
}

const CASES = {
  simple,
  send,
  invisible,
  push,
  fifo,
  delay,
  recall,
  transaction,
  'filter-tag': filterTag,
  'filter-sql': filterSql,
  'retry-dlq': retryDlq,
  'leader-killed': leaderKilled,
  recovery,
  told,
};

main(CASES, Setting);
