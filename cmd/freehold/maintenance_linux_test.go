package main

import (
	"strings"
	"testing"
)

func TestBackupOfVMNamesTheRightCommand(t *testing.T) {
	err := backupCommand().ValidateArgs([]string{"vm", "db"})
	if err == nil || !strings.Contains(err.Error(), "create vm-backup --vm db") {
		t.Errorf("error = %v", err)
	}
}
