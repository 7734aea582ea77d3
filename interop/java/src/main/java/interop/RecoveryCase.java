package interop;

import java.io.File;
import java.util.List;
import java.util.concurrent.locks.LockSupport;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** Consumes until standard input ends, as {@code interop/sites/recovery.py} describes. */
final class RecoveryCase {
    // All consumers share their routes, so a late commit goes where the others have found messages.
    private static final String INSTANCE = "recovery";

    private RecoveryCase() {}

    static String run(Context context) throws Exception {
        for (String kind : List.of("push", "all", "ordered")) {
            push(context, kind);
        }
        for (String kind : List.of("pull", "late")) {
            Thread.ofPlatform().daemon().start(() -> pull(context, kind));
        }
        long offset = context.producer().send(context.message("own")).getQueueOffset();
        Output.event("sent", "name", "own", "offset", offset);
        for (String line = IO.readln(); line != null; line = IO.readln()) {
            seek(context, Long.parseLong(line));
        }
        return "ended";
    }

    private static void push(Context context, String kind) throws Exception {
        DefaultMQPushConsumer consumer = context.consumer(context.topic + "-" + kind);
        consumer.setInstanceName(INSTANCE);
        consumer.subscribe(context.topic, "*");
        if (kind.equals("all")) {
            ConsumeCases.setBroadcasting(consumer);
        }
        if (kind.equals("ordered")) {
            consumer.registerMessageListener(
                    (MessageListenerOrderly)
                            (messages, _) -> {
                                handle(kind, messages.getFirst());
                                return ConsumeOrderlyStatus.SUCCESS;
                            });
        } else {
            consumer.registerMessageListener(
                    (MessageListenerConcurrently)
                            (messages, _) ->
                                    handle(kind, messages.getFirst())
                                            ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS
                                            : ConsumeConcurrentlyStatus.RECONSUME_LATER);
        }
        consumer.start();
    }

    /** Commits every batch when it is done. After one with a failure, a new consumer continues. */
    private static void pull(Context context, String kind) {
        try {
            while (true) {
                DefaultLitePullConsumer consumer = puller(context, kind);
                consumer.subscribe(context.topic, "*");
                consumer.start();
                for (boolean isDone = true; isDone; consumer.commitSync()) {
                    for (MessageExt message : consumer.poll()) {
                        isDone &= handle(kind, message);
                    }
                }
                consumer.shutdown();
            }
        } catch (Exception problem) {
            problem.printStackTrace();
        }
    }

    /** Reports the first message from an offset of the first queue. */
    private static void seek(Context context, long offset) throws Exception {
        DefaultLitePullConsumer consumer = puller(context, "seek");
        List<MessageQueue> queues = List.of(new MessageQueue(context.topic, "broker-a", 0));
        consumer.assign(queues);
        consumer.pause(queues);
        consumer.start();
        consumer.seek(queues.getFirst(), offset);
        consumer.resume(queues);
        handle("seek", consumer.poll(Context.WAIT_MS).getFirst());
        consumer.shutdown();
    }

    private static DefaultLitePullConsumer puller(Context context, String kind) {
        DefaultLitePullConsumer consumer = new DefaultLitePullConsumer(context.topic + "-" + kind);
        consumer.setNamesrvAddr(context.nameserver);
        consumer.setInstanceName(INSTANCE);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setAutoCommit(false);
        return consumer;
    }

    /** Reports a delivery, and returns whether it succeeds. */
    private static boolean handle(String kind, MessageExt message) {
        String name = Context.body(message);
        Output.event("received", "group", kind, "name", name, "offset", message.getQueueOffset());
        while (new File(kind + "." + name + ".hold").exists()) {
            LockSupport.parkNanos(100_000_000);
        }
        return !new File(kind + "." + name + ".fail").exists();
    }
}
