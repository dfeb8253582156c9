// Command kfake runs franz-go's Kafka-compatible broker for the integration tests.
//
//	kfake PORT DIRECTORY TOPIC...
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"syscall"

	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "kfake:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	if len(args) < 3 {
		return errors.New("usage: kfake PORT DIRECTORY TOPIC [TOPIC...]")
	}
	port, err := strconv.Atoi(args[0])
	if err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	cluster, err := kfake.NewCluster(kfake.Ports(port), kfake.DataDir(args[1]), kfake.SeedTopics(2, args[2:]...))
	if err != nil {
		return err
	}
	// Replace a killed consumer sooner than after franz-go's 45 seconds, which Bento cannot change.
	cluster.ControlKey(kmsg.JoinGroup.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		r.(*kmsg.JoinGroupRequest).SessionTimeoutMillis = 6000
		return nil, nil, false
	})
	<-ctx.Done()
	cluster.Close()
	return nil
}
