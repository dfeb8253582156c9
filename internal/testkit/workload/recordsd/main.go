// Command recordsd runs the service of the test workload, for example in a pod.
package main

import (
	"flag"
	"fmt"
	"net/http"
	"os"

	"freehold.dev/freehold/internal/testkit/workload/records"
)

func main() {
	listen := flag.String("listen", ":8081", "the address to serve on")
	file := flag.String("file", "/data/records", "where to store the records")
	flag.Parse()
	mux := http.NewServeMux()
	records.Register(mux, *file)
	fmt.Fprintln(os.Stderr, http.ListenAndServe(*listen, mux))
	os.Exit(1)
}
