package interop;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.selector.SelectMessageQueueByHash;
import org.apache.rocketmq.common.message.MessageExt;

/** The load of {@code interop/sites}: clients with default settings that report every message. */
final class SiteCases {
    private static final int LANES = 4;
    private static final int SENDS_MAX = 9_000;
    private static final long PAUSE_MS = 100;

    private SiteCases() {}

    static void register(Map<String, Case> cases) {
        cases.put("sites", SiteCases::load);
    }

    private static String load(Context context) throws Exception {
        String orderedGroup = context.topic + "-ordered";
        DefaultMQPushConsumer ordered = context.consumer(orderedGroup);
        ordered.subscribe(context.topic, "*");
        ordered.registerMessageListener(
                (MessageListenerOrderly)
                        (messages, view) -> {
                            consumed(orderedGroup, messages);
                            return ConsumeOrderlyStatus.SUCCESS;
                        });
        ordered.start();
        String concurrentGroup = context.topic + "-concurrent";
        DefaultMQPushConsumer concurrent = context.consumer(concurrentGroup);
        concurrent.subscribe(context.topic, "*");
        concurrent.registerMessageListener(
                (MessageListenerConcurrently)
                        (messages, view) -> {
                            consumed(concurrentGroup, messages);
                            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
                        });
        concurrent.start();
        DefaultMQProducer producer = context.producer();
        List<Thread> lanes = new ArrayList<>();
        for (int lane = 0; lane < LANES; lane++) {
            int key = lane;
            lanes.add(new Thread(() -> send(context, producer, key)));
        }
        lanes.forEach(Thread::start);
        for (Thread lane : lanes) {
            lane.join();
        }
        return "all sent";
    }

    /** Sends one message after another to the queue of a key. */
    private static void send(Context context, DefaultMQProducer producer, int key) {
        for (int number = 0; number < SENDS_MAX; number++) {
            String name = "java-" + key + "-" + number;
            try {
                SendStatus status =
                        producer.send(context.message(name), new SelectMessageQueueByHash(), key)
                                .getSendStatus();
                Context.check(status == SendStatus.SEND_OK, status.name());
                Output.event("sent", "name", name, "ended", System.currentTimeMillis());
            } catch (Exception failed) {
                long ended = System.currentTimeMillis();
                Output.event("failed", "name", name, "ended", ended, "why", failed.toString());
            }
            try {
                Thread.sleep(PAUSE_MS);
            } catch (InterruptedException stopped) {
                return;
            }
        }
    }

    private static void consumed(String group, List<MessageExt> messages) {
        for (MessageExt message : messages) {
            Output.event(
                    "consumed",
                    "name", Context.body(message),
                    "ended", System.currentTimeMillis(),
                    "group", group,
                    "queue", message.getBrokerName() + ":" + message.getQueueId(),
                    "offset", message.getQueueOffset());
        }
    }
}
