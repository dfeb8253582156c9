package main

import (
	"strings"
	"testing"
)

func TestReport(t *testing.T) {
	const output = "BenchmarkStart-2   \t       1\t        91.00 ms/by-hand\t         1.551 x-by-hand\n" +
		"BenchmarkLiveMigration-2 \tsome log line with\t9 x-by-hand\n" +
		"       1\t         1.200 x-by-hand\t      1204 ms/tcp-silence\n"
	var table strings.Builder
	if err := report(&table, strings.NewReader(output)); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		"| ≤ 1.25 × | **1.55 ×, missed** |", "| ≤ 1.5 × | 1.2 × |", "| ≤ 1000 ms | **1200 ms, missed** |", "| ≤ 15 s | not measured |",
	} {
		if !strings.Contains(table.String(), want) {
			t.Errorf("no %q in:\n%s", want, &table)
		}
	}
}
