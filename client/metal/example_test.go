package metal_test

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"log"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
)

// Create a VM and wait until the host has started it.
func Example() {
	host := startFakeHost()
	defer host.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()

	// For a real host, the HTTP client must trust the regional CA and present the Atlas certificate.
	c := metal.New(host.URL, host.Client())

	vm, err := c.CreateVM(ctx, "web", metalv1.VMSpec{
		CPUMillicores: 2000, MemoryMiB: 1024,
		DiskMiB: 10240,
		Image: metalv1.ImageSpec{
			Ref:          "debian-13",
			Architecture: "amd64",
			Boot:         metalv1.BootDisk,
			RootFS: &metalv1.ImageSource{
				URL:    "https://images.example.com/debian-13.qcow2",
				SHA256: "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
			},
		},
	})
	if err != nil {
		log.Fatal(err)
	}

	poll := time.NewTicker(100 * time.Millisecond)
	defer poll.Stop()
	for vm.Observed.Generation < vm.Desired.Generation {
		<-poll.C
		vm, err = c.GetVM(ctx, "web")
		if err != nil {
			log.Fatal(err)
		}
		if vm.Observed.Error != nil {
			log.Fatal(vm.Observed.Error.Message)
		}
	}
	fmt.Println(vm.ID, "is", vm.Observed.State)
	// Output: web is running
}

func ExampleErrorCode() {
	host := startFakeHost()
	defer host.Close()
	c := metal.New(host.URL, host.Client())

	_, err := c.SetDisk(context.Background(), "web", 1<<20) // 1 TiB
	switch {
	case err == nil:
		fmt.Println("the disk is growing")
	case metal.ErrorCode(err) == metalv1.CodeInsufficientCapacity:
		fmt.Println("move the VM to a larger host first")
	case errors.As(err, new(*metal.ConnectError)):
		fmt.Println("the outcome is unknown; repeat the request")
	default:
		log.Fatal(err)
	}
	// Output: move the VM to a larger host first
}

// Make the host trust a signing key, and open a serial console with a token from that key.
func ExampleClient_OpenConsole() {
	host := startFakeHost()
	defer host.Close()
	c := metal.New(host.URL, host.Client())
	ctx := context.Background()

	_, key, err := ed25519.GenerateKey(nil)
	if err != nil {
		log.Fatal(err)
	}
	signer := metal.Signer{KeyID: "key-1", Key: key}
	// Sync also replaces the host's mesh peers and prefetched images, so list those if it has any.
	_, err = c.Sync(ctx, metalv1.Sync{TrustedKeys: []metalv1.TrustedKey{signer.TrustedKey()}})
	if err != nil {
		log.Fatal(err)
	}

	token, err := signer.ConsoleToken("web", "tty", "ada")
	if err != nil {
		log.Fatal(err)
	}
	console, err := c.OpenConsole(ctx, "web", metalv1.ConsoleTTY, token)
	if err != nil {
		log.Fatal(err)
	}
	defer console.CloseNow()

	_, output, err := console.Read(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s\n", output)
	// Output: web login:
}
