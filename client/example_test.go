package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

// Log in and create a tenant. A program that has an API token sets Config.Token instead of logging in.
func Example() {
	serverURL, stop := startServer() // a test server, in place of "https://cloud.example.com:8080"
	defer stop()
	ctx := context.Background()

	c, err := client.New(client.Config{Server: serverURL})
	if err != nil {
		log.Fatal(err)
	}
	session, err := c.Login(ctx, "admin", adminPassword)
	if err != nil {
		log.Fatal(err)
	}
	c = c.WithToken(session.Token)

	prod, err := client.Tenants(c).Create(ctx, &cloudv1.Tenant{
		Metadata: meta.Metadata{Name: "prod"},
		Spec:     cloudv1.TenantSpec{KubernetesVersion: "1.35.0"},
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(prod.Metadata.Name, "is", prod.Status.Phase)
	// Output: prod is forming
}

func ExampleCollection_List() {
	c, stop := loggedInClient("dev", "staging") // a test server with two tenants
	defer stop()

	list, err := client.Tenants(c).List(context.Background(), client.ListOptions{Selector: "env=test"})
	if err != nil {
		log.Fatal(err)
	}
	for _, t := range list.Items {
		fmt.Println(t.Metadata.Name, t.Spec.KubernetesVersion)
	}
	// Output:
	// dev 1.35.0
	// staging 1.35.0
}

// Upgrade a tenant without overwriting a concurrent change.
func ExampleCollection_Modify() {
	c, stop := loggedInClient("prod") // a test server with one tenant
	defer stop()

	prod, err := client.Tenants(c).Modify(context.Background(), "prod", func(t *cloudv1.Tenant) error {
		t.Spec.KubernetesVersion = "1.35.1"
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("generation %d asks for Kubernetes %s\n", prod.Metadata.Generation, prod.Spec.KubernetesVersion)
	// Output: generation 2 asks for Kubernetes 1.35.1
}

func ExampleCollection_Watch() {
	c, stop := loggedInClient("prod") // a test server with one tenant
	defer stop()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	tenants := client.Tenants(c)
	for event, err := range tenants.Watch(ctx, client.WatchOptions{}) {
		if err != nil {
			log.Fatal(err)
		}
		if event.Type == meta.Bookmark {
			// The watch has yielded all existing tenants. Give it a change to report.
			_, err := tenants.Patch(ctx, "prod", []byte(`{"spec":{"kubernetesVersion":"1.35.1"}}`))
			if err != nil {
				log.Fatal(err)
			}
			continue
		}
		fmt.Println(event.Type, event.Object.Metadata.Name, event.Object.Spec.KubernetesVersion)
		if event.Type == meta.Modified {
			break // closes the watch
		}
	}
	// Output:
	// ADDED prod 1.35.0
	// MODIFIED prod 1.35.1
}

// Use the predicates for common errors, and the fields of Error for the details.
func ExampleError() {
	c, stop := loggedInClient() // an empty test server
	defer stop()
	ctx := context.Background()

	_, err := client.Tenants(c).Get(ctx, "prod")
	if client.IsNotFound(err) {
		fmt.Println("prod does not exist")
	}

	_, err = client.Tenants(c).Create(ctx, &cloudv1.Tenant{
		Metadata: meta.Metadata{Name: "prod"},
		Spec:     cloudv1.TenantSpec{KubernetesVersion: "latest"},
	})
	if rejected, ok := errors.AsType[*client.Error](err); ok {
		fmt.Println(rejected.Code, rejected.Reason)
		for _, cause := range rejected.Causes {
			fmt.Println("invalid field:", cause.Field)
		}
	}
	// Output:
	// prod does not exist
	// 400 BadRequest
	// invalid field: spec.kubernetesVersion
}

func ExampleConnectError() {
	c, err := client.New(client.Config{Server: "http://127.0.0.1:1"}) // nothing listens there
	if err != nil {
		log.Fatal(err)
	}
	_, err = c.Version(context.Background())
	if unreachable, ok := errors.AsType[*client.ConnectError](err); ok {
		fmt.Println("no response from", unreachable.Server)
		fmt.Println("worth retrying:", client.IsTransient(err))
	}
	// Output:
	// no response from http://127.0.0.1:1
	// worth retrying: true
}

// Register a node and give it a stream. The node starts the stream once its agent has enrolled.
func ExampleHub() {
	c, stop := loggedInClient() // an empty test server
	defer stop()
	ctx := context.Background()
	hub := c.Hub()

	_, err := hub.RegisterNode(ctx, hubv1.NodeRegistration{NodeID: "edge-7"}, client.MutationOptions{})
	if err != nil {
		log.Fatal(err)
	}
	pipeline := hubv1.ConfigContent{
		Engine:  hubv1.EngineBenthos,
		Content: "input: {generate: {mapping: root = now()}}\noutput: {stdout: {}}\n",
	}
	config, err := hub.PublishConfig(ctx, pipeline, client.MutationOptions{})
	if err != nil {
		log.Fatal(err)
	}

	desired := hubv1.DesiredState{State: hubv1.StateRunning, ConfigVersion: config.ConfigVersion}
	onlyIfNew := client.MutationOptions{IfGeneration: new(int64(0))}
	accepted, err := hub.SetDesiredState(ctx, "edge-7", "clock", desired, onlyIfNew)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("accepted generation", accepted.Generation)

	_, err = hub.SetDesiredState(ctx, "edge-7", "clock", desired, onlyIfNew)
	if client.IsGenerationConflict(err) {
		fmt.Println("the stream already exists")
	}
	// Output:
	// accepted generation 1
	// the stream already exists
}
