package bento

import (
	"database/sql"
	"slices"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/hub"
)

func TestComponents(t *testing.T) {
	var names []string
	for _, c := range Components() {
		names = append(names, c.Type+"."+c.Name)
	}
	for name := range strings.FieldsSeq("kafka kafka_franz mqtt nats nats_jetstream redis_streams amqp_0_9 amqp_1 sql_raw aws_s3 http_client http_server file") {
		if !slices.Contains(names, "input."+name) || !slices.Contains(names, "output."+name) {
			t.Errorf("%s is missing", name)
		}
	}
	for _, driver := range sqlDrivers {
		if !slices.Contains(sql.Drivers(), driver) {
			t.Errorf("SQL driver %s is not linked", driver)
		}
	}
}

func TestExportsRecognizeSecretFields(t *testing.T) {
	var check func(path string, f field)
	check = func(path string, f field) {
		value := "x"
		if strings.HasSuffix(path, ".client_certs.key") {
			value = "-----BEGIN PRIVATE KEY-----"
		}
		isPublic := f.Name == "root_cas"
		if f.Secret && !isPublic && !hub.HasLiteralCredential(f.Name+": "+value) {
			t.Errorf("an export would print %s", path)
		}
		for _, child := range f.Children {
			check(path+"."+child.Name, child)
		}
	}
	for kind, specs := range catalog() {
		for name, spec := range specs {
			check(kind+"."+name, spec().Config)
		}
	}
}
