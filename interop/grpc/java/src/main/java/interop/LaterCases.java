package interop;

import java.io.BufferedReader;
import java.io.File;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.locks.LockSupport;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.SendReceipt;
import org.apache.rocketmq.client.apis.producer.Transaction;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;

/** What takes its time or several tries. */
final class LaterCases {
    private static final long LATE_MS = 3_000;
    private static final long CHECK_MS = 150_000;
    private static final int KILL_COUNT = 600;
    private static final int KILL_AT = 200;
    private static final long KILL_LIMIT_MS = 120_000;
    private static final long PAUSE_MS = 10;

    private LaterCases() {}

    static void register(Map<String, Main.Case> cases) {
        cases.put("fifo", LaterCases::fifo);
        cases.put("delay", LaterCases::delay);
        cases.put("recall", LaterCases::recall);
        cases.put("transaction", LaterCases::transaction);
        cases.put("retry-dlq", LaterCases::retryDlq);
        cases.put("leader-killed", LaterCases::leaderKilled);
        cases.put("recovery", LaterCases::recovery);
    }

    /** Consumes until standard input ends, as {@code interop/sites/recovery.py} describes. */
    private static String recovery(Setting setting) throws Exception {
        setting.push(
                message -> {
                    String name = Setting.body(message);
                    Main.line("event", "received", "group", "push", "name", name);
                    while (new File("push." + name + ".hold").exists()) {
                        LockSupport.parkNanos(100_000_000);
                    }
                    boolean fails = new File("push." + name + ".fail").exists();
                    return fails ? ConsumeResult.FAILURE : ConsumeResult.SUCCESS;
                });
        System.in.readAllBytes();
        return "ended";
    }

    /** In each message group strictly in order, although one message fails at first. */
    private static String fifo(Setting setting) throws Exception {
        int groups = 4;
        int each = 15;
        Setting.Seen seen = new Setting.Seen();
        Map<String, List<String>> order = new ConcurrentHashMap<>();
        setting.push(
                message -> {
                    String body = Setting.body(message);
                    if (seen.add(body) == 1 && body.equals("g0/5")) {
                        return ConsumeResult.FAILURE;
                    }
                    order.computeIfAbsent(
                                    body.split("/")[0],
                                    group -> Collections.synchronizedList(new ArrayList<>()))
                            .add(body);
                    return ConsumeResult.SUCCESS;
                });
        Producer producer = setting.producer();
        setting.settle(producer, seen);
        Map<String, List<String>> wanted = new ConcurrentHashMap<>();
        for (int at = 0; at < each; at++) {
            for (int number = 0; number < groups; number++) {
                String group = "g" + number;
                String body = group + "/" + at;
                producer.send(setting.message(body).setMessageGroup(group).build());
                wanted.computeIfAbsent(group, name -> new ArrayList<>()).add(body);
            }
        }
        for (String group : wanted.keySet()) {
            Setting.await(
                    "all of " + group,
                    Setting.WAIT_MS,
                    () -> order.getOrDefault(group, List.of()).size() >= each);
        }
        for (String group : wanted.keySet()) {
            Setting.check(
                    wanted.get(group).equals(order.get(group)), "" + order.get(group));
        }
        return groups + " groups of " + each + " in order, one message the second time";
    }

    private static String delay(Setting setting) throws Exception {
        SimpleConsumer consumer = setting.simple(FilterExpression.SUB_ALL);
        Producer producer = setting.producer();
        long due = System.currentTimeMillis() + 7_000;
        producer.send(setting.message("later").setDeliveryTimestamp(due).build());
        Setting.first(consumer);
        long late = System.currentTimeMillis() - due;
        Setting.check(late >= -1 && late < LATE_MS, late + " ms from its time");
        return late + " ms after its time";
    }

    /** Of two delayed messages one is taken back, and only the other comes. */
    private static String recall(Setting setting) throws Exception {
        SimpleConsumer consumer = setting.simple(FilterExpression.SUB_ALL);
        Producer producer = setting.producer();
        long due = System.currentTimeMillis() + 8_000;
        SendReceipt receipt =
                producer.send(setting.message("recalled").setDeliveryTimestamp(due).build());
        producer.send(setting.message("kept").setDeliveryTimestamp(due).build());
        String id =
                producer.recallMessage(setting.topic, receipt.getRecallHandle())
                        .getMessageId()
                        .toString();
        Setting.check(id.equals(receipt.getMessageId().toString()), "recalled " + id);
        return Setting.exactly(consumer, "kept");
    }

    /** Decided at once, or by the checker when the broker asks. */
    private static String transaction(Setting setting) throws Exception {
        SimpleConsumer consumer = setting.simple(FilterExpression.SUB_ALL);
        Setting.Seen checks = new Setting.Seen();
        Producer producer =
                setting.producer(
                        message -> {
                            String body = Setting.body(message);
                            checks.add(body);
                            return body.endsWith("commit")
                                    ? TransactionResolution.COMMIT
                                    : TransactionResolution.ROLLBACK;
                        });
        for (String body :
                List.of("rollback", "unknown-rollback", "unknown-commit", "commit")) {
            Transaction open = producer.beginTransaction();
            producer.send(setting.message(body).build(), open);
            if (body.equals("commit")) {
                open.commit();
            } else if (body.equals("rollback")) {
                open.rollback();
            }
        }
        Setting.Seen seen = new Setting.Seen();
        Setting.collect(consumer, seen, "the committed one", () -> seen.has("commit"));
        Setting.await(
                "both are checked",
                CHECK_MS,
                () -> checks.has("unknown-commit", "unknown-rollback"));
        Setting.collect(consumer, seen, "the checked one", () -> seen.has("unknown-commit"));
        Setting.nothing(consumer);
        seen.exactly("commit", "unknown-commit");
        return "committed, rolled back, and both after a check-back";
    }

    /**
     * Tried again, and given up after the group's three tries. The runner looks for the dead letter,
     * while the consumer lives: a message is given up when the broker would give it out once more.
     */
    private static String retryDlq(Setting setting) throws Exception {
        Setting.Seen seen = new Setting.Seen();
        setting.push(
                message -> {
                    String body = Setting.body(message);
                    int attempt = message.getDeliveryAttempt();
                    seen.add(body);
                    seen.add(body + attempt);
                    boolean fails = body.equals("never") || body.equals("second") && attempt == 1;
                    return fails ? ConsumeResult.FAILURE : ConsumeResult.SUCCESS;
                });
        Producer producer = setting.producer();
        setting.settle(producer, seen);
        producer.send(setting.message("never").build());
        producer.send(setting.message("second").build());
        Setting.await(
                "the second and the third try",
                Setting.WAIT_MS,
                () -> seen.has("second2", "never3"));
        Main.line("event", "dead-letters", "group", setting.group);
        String letters = new BufferedReader(new InputStreamReader(System.in)).readLine();
        Setting.check("never".equals(letters), "dead letters: " + letters);
        return "retried, and a dead letter after 3 tries";
    }

    /** Nothing that was acknowledged is lost, and the consumer sees all of it. */
    private static String leaderKilled(Setting setting) throws Exception {
        Setting.Seen seen = new Setting.Seen();
        setting.push(
                message -> {
                    seen.add(Setting.body(message));
                    return ConsumeResult.SUCCESS;
                });
        Producer producer = setting.producer();
        setting.settle(producer, seen);
        List<String> acknowledged = new ArrayList<>();
        int failures = 0;
        long deadline = System.nanoTime() + KILL_LIMIT_MS * 1_000_000;
        for (int at = 0; acknowledged.size() < KILL_COUNT; at++) {
            Setting.check(
                    System.nanoTime() < deadline, "only " + acknowledged.size() + " sent");
            if (at == KILL_AT) {
                Main.line("event", "kill-leader");
            }
            try {
                producer.send(setting.message("m" + at).build());
                acknowledged.add("m" + at);
            } catch (ClientException problem) {
                failures++;
            }
            Thread.sleep(PAUSE_MS);
        }
        String[] all = acknowledged.toArray(new String[0]);
        Setting.await("all consumed", KILL_LIMIT_MS, () -> seen.has(all));
        return KILL_COUNT + " acknowledged, all consumed; " + failures + " sends failed";
    }
}
