//go:build integration && soak

//soak:part hub-model

package model

import (
	"strconv"
	"testing"
)

// TestModelLong checks 1,500 histories, in batches of rapid's default 100. One batch uses one CPU.
func TestModelLong(t *testing.T) {
	for batch := range 15 {
		t.Run(strconv.Itoa(batch), func(t *testing.T) {
			t.Parallel()
			TestModel(t)
		})
	}
}
