package bento

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	mqtt "github.com/eclipse/paho.mqtt.golang"
	"github.com/warpstreamlabs/bento/public/service"
	"go.yaml.in/yaml/v4"
)

// mqttSessionInput replaces Bento's mqtt input when the config asks for a persistent session.
// Bento's input acknowledges a message on receipt, so a crash loses the messages in flight, and it
// ignores the backlog that a broker sends before the subscription is renewed. The replacement has the
// same fields.
const mqttSessionInput = "mqtt_session"

// useMQTTSession switches an mqtt input with a persistent session to [mqttSessionInput].
func useMQTTSession(input *yaml.Node) {
	conf := lookup(input, "mqtt")
	if clean, err := strconv.ParseBool(text(conf, "clean_session")); err != nil || clean {
		return
	}
	// Content alternates keys and values. Rename the key "mqtt" and the value in "type: mqtt".
	for i, n := range input.Content {
		if n.Value == "mqtt" && (i%2 == 0 || input.Content[i-1].Value == "type") {
			n.Value = mqttSessionInput
		}
	}
}

func registerMQTTSession(env *service.Environment, stateDir string, unrequested *atomic.Int64) error {
	spec, err := copySpec(env.GetInputConfig, "mqtt")
	if err != nil {
		return err
	}
	return env.RegisterInput(mqttSessionInput, spec, func(conf *service.ParsedConfig, res *service.Resources) (service.Input, error) {
		s, err := newMQTTSession(conf)
		if err != nil {
			return nil, err
		}
		if err := s.recordTopics(conf, stateDir); err != nil {
			res.Logger().Warnf("The session may keep the topics of other versions: %v", err)
		}
		s.unrequested = unrequested
		if len(s.history.unconfirmed) > 0 {
			res.Logger().Warnf("The former topics %v stay subscribed until messages arrive on %v", s.history.former, s.history.unconfirmed)
		}
		return service.AutoRetryNacksToggled(conf, s)
	})
}

// mqttSession acknowledges each message once it has been delivered.
type mqttSession struct {
	options *mqtt.ClientOptions
	topics  map[string]byte
	// unrequested counts the messages from former topics.
	unrequested *atomic.Int64
	historyMu   sync.Mutex
	history     topicHistory
	// conn is nil while disconnected.
	conn atomic.Pointer[mqttConn]
}

func newMQTTSession(conf *service.ParsedConfig) (*mqttSession, error) {
	tlsConfig, useTLS, err := conf.FieldTLSToggled("tls")
	text := func(path ...string) string { return getField(&err, conf.FieldString, path...) }
	number := func(path ...string) int { return getField(&err, conf.FieldInt, path...) }
	flag := func(path ...string) bool { return getField(&err, conf.FieldBool, path...) }

	urls := getField(&err, conf.FieldURLList, "urls")
	topics := getField(&err, conf.FieldStringList, "topics")
	timeout := getField(&err, conf.FieldDuration, "connect_timeout")
	o := mqtt.NewClientOptions().SetCleanSession(false).SetAutoAckDisabled(true).SetAutoReconnect(false).
		SetClientID(text("client_id")).SetUsername(text("user")).SetPassword(text("password")).
		SetConnectTimeout(timeout).SetKeepAlive(time.Duration(number("keepalive")) * time.Second)
	for _, u := range urls {
		o.AddBroker(u.String())
	}
	if conf.Contains("dynamic_client_id_suffix") && text("dynamic_client_id_suffix") != "" {
		o.ClientID += rand.Text()[:21]
	}
	if useTLS {
		o.SetTLSConfig(tlsConfig)
	}
	if flag("will", "enabled") {
		o.SetWill(text("will", "topic"), text("will", "payload"), byte(number("will", "qos")), flag("will", "retained"))
	}
	s := &mqttSession{options: o, topics: map[string]byte{}}
	for _, topic := range topics {
		s.topics[topic] = byte(number("qos"))
	}
	return s, err
}

// recordTopics loads the history of the session.
func (s *mqttSession) recordTopics(conf *service.ParsedConfig, stateDir string) error {
	clientID, err := conf.FieldString("client_id")
	if err != nil || stateDir == "" {
		return err
	}
	session := sha256.Sum256(fmt.Append(nil, clientID, s.options.Servers))
	return s.history.load(filepath.Join(stateDir, fmt.Sprintf("mqtt-%x.json", session[:8])), slices.Sorted(maps.Keys(s.topics)))
}

// noteTopic updates the history after a message on topic has arrived over c.
func (s *mqttSession) noteTopic(c *mqttConn, topic string) {
	s.historyMu.Lock()
	defer s.historyMu.Unlock()
	if s.history.isFormer(topic) {
		s.unrequested.Add(1)
	}
	if s.history.confirm(topic) {
		_ = s.history.save() // otherwise the next run waits for a message again
		go c.client.Unsubscribe(s.history.obsolete()...)
	}
}

// Connect does not wait for the subscription, whose confirmation may be queued behind a backlog.
func (s *mqttSession) Connect(context.Context) error {
	c := &mqttConn{messages: make(chan mqtt.Message, 64)}
	c.ctx, c.lose = context.WithCancelCause(context.Background())
	options := *s.options
	options.OnConnectionLost = func(_ mqtt.Client, err error) { c.lose(fmt.Errorf("connection lost: %w", err)) }
	options.DefaultPublishHandler = func(_ mqtt.Client, m mqtt.Message) {
		select {
		case c.messages <- m:
		case <-c.ctx.Done():
		}
	}
	c.client = mqtt.NewClient(&options)
	if token := c.client.Connect(); token.Wait() && token.Error() != nil {
		c.lose(nil)
		return token.Error()
	}
	s.historyMu.Lock()
	go c.subscribe(s.topics, s.history.obsolete())
	s.historyMu.Unlock()
	s.conn.Store(c)
	return nil
}

func (s *mqttSession) Read(ctx context.Context) (*service.Message, service.AckFunc, error) {
	c := s.conn.Load()
	if c == nil {
		return nil, nil, service.ErrNotConnected
	}
	select {
	case m := <-c.messages:
		s.noteTopic(c, m.Topic())
		message := service.NewMessage(m.Payload())
		for key, value := range map[string]any{
			"mqtt_duplicate": m.Duplicate(), "mqtt_qos": int(m.Qos()), "mqtt_retained": m.Retained(),
			"mqtt_topic": m.Topic(), "mqtt_message_id": int(m.MessageID()),
		} {
			message.MetaSetMut(key, value)
		}
		return message, c.track(m), nil
	case <-c.ctx.Done():
		_ = s.Close(ctx)
		return nil, nil, context.Cause(c.ctx)
	case <-ctx.Done():
		return nil, nil, ctx.Err()
	}
}

func (s *mqttSession) Close(context.Context) error {
	if c := s.conn.Swap(nil); c != nil {
		c.lose(nil)
		c.client.Disconnect(1000) // milliseconds in which to send the last acknowledgments
	}
	return nil
}

// mqttConn is one connection of a session.
type mqttConn struct {
	client   mqtt.Client
	messages chan mqtt.Message
	// ctx ends with the connection.
	ctx  context.Context
	lose context.CancelCauseFunc

	mu sync.Mutex
	// inFlight holds the unacknowledged messages in order of arrival.
	inFlight []*mqttDelivery
}

type mqttDelivery struct {
	message mqtt.Message
	done    bool
}

// subscribe ends the former subscriptions last, so that no message is missed if they overlap with topics.
func (c *mqttConn) subscribe(topics map[string]byte, former []string) {
	token := c.client.SubscribeMultiple(topics, nil).(*mqtt.SubscribeToken)
	select {
	case <-token.Done():
	case <-c.ctx.Done():
		return
	}
	if err := token.Error(); err != nil {
		c.lose(fmt.Errorf("subscribe: %w", err))
	}
	const maxQoS = 2 // the broker returns the granted QoS level, or a higher code for a refusal
	for topic, granted := range token.Result() {
		if granted > maxQoS {
			c.lose(fmt.Errorf("the broker refused the subscription to %q", topic))
		}
	}
	if len(former) > 0 && c.ctx.Err() == nil {
		c.client.Unsubscribe(former...) // if the connection fails, the next one repeats it
	}
}

// track adds m to the messages in flight and returns the function that acknowledges it. MQTT requires
// acknowledgments in order of arrival, and has no negative ones: without auto_replay_nacks, a
// rejected message is dropped.
func (c *mqttConn) track(m mqtt.Message) service.AckFunc {
	d := &mqttDelivery{message: m}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.inFlight = append(c.inFlight, d)
	return func(context.Context, error) error {
		c.mu.Lock()
		defer c.mu.Unlock()
		d.done = true
		for len(c.inFlight) > 0 && c.inFlight[0].done {
			c.inFlight[0].message.Ack()
			c.inFlight = c.inFlight[1:]
		}
		return nil
	}
}
