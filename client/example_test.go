package client_test

import (
	"context"
	"os"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

func Example() {
	c, err := client.New(client.Config{Server: "https://cloud.example.com:8080", Token: os.Getenv("FREEHOLD_TOKEN")})
	if err != nil {
		panic(err)
	}
	_, err = client.Tenants(c).Create(context.Background(), &cloudv1.Tenant{
		Metadata: meta.Metadata{Name: "prod"},
		Spec:     cloudv1.TenantSpec{KubernetesVersion: "1.35.0"},
	})
	if err != nil && !client.IsConflict(err) {
		panic(err)
	}
}
