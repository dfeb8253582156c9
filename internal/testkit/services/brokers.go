package services

import (
	"net"
	"os"
	"os/user"
	"path/filepath"
	"testing"
	"time"

	mqtt "github.com/eclipse/paho.mqtt.golang"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/s3test"
	"freehold.dev/freehold/internal/testkit/wait"
)

func currentUser(t testing.TB) string {
	t.Helper()
	u, err := user.Current()
	if err != nil {
		t.Fatal(err)
	}
	return u.Username
}

// Mosquitto runs an MQTT broker with persistent sessions until the test ends.
func Mosquitto(t testing.TB) *Server {
	t.Helper()
	dir, port := t.TempDir(), Port(t)
	config := writeFile(t, filepath.Join(dir, "mosquitto.conf"),
		"listener %s 127.0.0.1\nuser %s\nallow_anonymous true\npersistence true\nmax_queued_messages 0\n", port, currentUser(t))
	return serve(t, port, process(t, dir, nil, proctest.Tool(t, "mosquitto"), "-c", config))
}

// Redis runs a server with an append-only file until the test ends.
func Redis(t testing.TB) *Server {
	t.Helper()
	port := Port(t)
	return serve(t, port, process(t, t.TempDir(), nil, proctest.Tool(t, "redis"), "--bind", "127.0.0.1", "--port", port, "--appendonly", "yes"))
}

// Kafka runs kfake with one topic of two partitions until the test ends.
func Kafka(t testing.TB, topic string) *Server {
	t.Helper()
	dir, port := t.TempDir(), Port(t)
	return serve(t, port, process(t, dir, nil, proctest.Tool(t, "kfake"), port, dir, topic))
}

// S3 runs versitygw with one bucket and the credentials of [s3test] until the test ends.
func S3(t testing.TB, bucket string) *Server {
	t.Helper()
	data, port := t.TempDir(), Port(t)
	if err := os.Mkdir(filepath.Join(data, bucket), 0o700); err != nil {
		t.Fatal(err)
	}
	env := []string{"ROOT_ACCESS_KEY=" + s3test.AccessKey, "ROOT_SECRET_KEY=" + s3test.SecretKey}
	return serve(t, port, process(t, data, env,
		proctest.Tool(t, "versitygw"), "--port", "127.0.0.1:"+port, "--quiet", "posix", "--sidecar", t.TempDir(), data))
}

// RabbitMQ runs an AMQP broker until the test ends. The user and password are "guest".
func RabbitMQ(t testing.TB) *Server {
	t.Helper()
	dir, port, epmdPort := t.TempDir(), Port(t), Port(t)
	// Erlang would otherwise start a port mapper that outlives the test.
	serve(t, epmdPort, process(t, dir, nil, "epmd", "-address", "127.0.0.1", "-port", epmdPort))
	config := writeFile(t, filepath.Join(dir, "rabbitmq.conf"), "listeners.tcp.1 = 127.0.0.1:%s\n", port)
	return serve(t, port, process(t, dir, []string{
		"ERL_EPMD_PORT=" + epmdPort, "RABBITMQ_DIST_PORT=" + Port(t), "RABBITMQ_NODENAME=test@localhost",
		"RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=+S 1 +sbwt none +sbwtdcpu none +sbwtdio none -start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
		"RABBITMQ_CONFIG_FILE=" + config, "RABBITMQ_MNESIA_BASE=" + dir, "RABBITMQ_LOG_BASE=" + dir, "RABBITMQ_LOGS=-",
		"RABBITMQ_ENABLED_PLUGINS_FILE=" + filepath.Join(dir, "plugins"),
	}, proctest.Tool(t, "rabbitmq")))
}

// MariaDB runs a server with the database "test" until the test ends. It accepts any user.
func MariaDB(t testing.TB) *Server {
	t.Helper()
	dir, port := t.TempDir(), Port(t)
	if err := os.Mkdir(filepath.Join(dir, "test"), 0o700); err != nil {
		t.Fatal(err)
	}
	server := serve(t, port, process(t, dir, nil, proctest.Tool(t, "mariadb"), "--no-defaults", "--skip-grant-tables", "--datadir="+dir,
		"--user="+currentUser(t), "--bind-address=127.0.0.1", "--port="+port, "--socket=socket", "--innodb-log-file-size=8M"))
	// It listens before it has started, and can miss a SIGTERM until then.
	wait.NoError(t, "MariaDB greets a client", func() error {
		conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", server.Address)
		if err != nil {
			return err
		}
		defer conn.Close()
		_ = conn.SetReadDeadline(time.Now().Add(time.Second))
		_, err = conn.Read(make([]byte, 1))
		return err
	})
	return server
}

// PublishMQTT publishes the payloads for the numbers first to last with QoS 1, and waits until the broker
// has acknowledged them.
func PublishMQTT(t testing.TB, broker *Server, topic string, first, last int, payload func(int) string) {
	t.Helper()
	client := mqtt.NewClient(mqtt.NewClientOptions().AddBroker("tcp://" + broker.Address))
	awaitMQTT(t, client.Connect())
	defer client.Disconnect(0)
	var unacknowledged []mqtt.Token
	for i := first; i <= last; i++ {
		unacknowledged = append(unacknowledged, client.Publish(topic, 1, false, payload(i)))
		if len(unacknowledged) == 1000 || i == last {
			awaitMQTT(t, unacknowledged...)
			unacknowledged = nil
		}
	}
}

// SubscribeMQTT creates a persistent session, for which the broker queues the messages of topic.
func SubscribeMQTT(t testing.TB, broker *Server, clientID, topic string) {
	t.Helper()
	client := mqtt.NewClient(mqtt.NewClientOptions().AddBroker("tcp://" + broker.Address).SetClientID(clientID).SetCleanSession(false))
	awaitMQTT(t, client.Connect())
	defer client.Disconnect(1000)
	awaitMQTT(t, client.Subscribe(topic, 1, nil))
}

func awaitMQTT(t testing.TB, tokens ...mqtt.Token) {
	t.Helper()
	for _, token := range tokens {
		wait.Receive(t, "the broker responds", token.Done())
		if err := token.Error(); err != nil {
			t.Fatal(err)
		}
	}
}
