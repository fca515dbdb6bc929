package repository

import (
	"context"
	"encoding/pem"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// clearCredentials removes all sources of credentials from the environment, and disables the machine's
// metadata service. It returns the new home directory.
func clearCredentials(t *testing.T) (home string) {
	t.Helper()
	for _, assignment := range os.Environ() {
		name, _, _ := strings.Cut(assignment, "=")
		if strings.HasPrefix(name, "AWS_") || strings.HasPrefix(name, "MINIO_") || strings.HasSuffix(strings.ToLower(name), "_proxy") {
			t.Setenv(name, "")
		}
	}
	home = t.TempDir()
	t.Setenv("HOME", home)
	t.Setenv(varNoMetadata, "true")
	if err := os.Mkdir(filepath.Join(home, ".aws"), 0o700); err != nil {
		t.Fatal(err)
	}
	return home
}

func writeFile(t *testing.T, path, text string, mode os.FileMode) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), mode); err != nil {
		t.Fatal(err)
	}
}

// Credentials are found where the AWS tools look for them, and errors name the faulty source.
func TestCredentials(t *testing.T) {
	const answer = `{"Version": 1, "AccessKeyId": "ann", "SecretAccessKey": "milk", "Token": "t"}`
	container := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/role" {
			w.WriteHeader(http.StatusTeapot)
			return
		}
		_, _ = io.WriteString(w, answer)
	}))
	defer container.Close()
	for _, c := range []struct {
		name, profiles string
		variables      map[string]string
		key, fails     string
	}{
		{name: "none"},
		{name: "variables", variables: map[string]string{varKey: "ann", varSecret: "milk", varProfile: "typo"}, key: "ann"},
		{name: "key without secret", variables: map[string]string{varKey: "ann"}, fails: "set both"},
		{
			name: "profile", profiles: "[shop]\naws_access_key_id = ann\naws_secret_access_key = milk\n",
			variables: map[string]string{varProfile: "shop"}, key: "ann",
		},
		{name: "no such profile", variables: map[string]string{varProfile: "typo"}, fails: "names the profile typo"},
		{
			name: "MinIO key and missing profile", key: "bob",
			variables: map[string]string{varProfile: "typo", "MINIO_ACCESS_KEY": "bob", "MINIO_SECRET_KEY": "eggs"},
		},
		{name: "program", profiles: "[default]\ncredential_process = HOME/program\n", key: "ann"},
		{name: "no such program", profiles: "[default]\ncredential_process = /no/such/program\n", fails: "/no/such/program"},
		{name: "container role", variables: map[string]string{roleVars[1]: container.URL + "/role"}, key: "ann"},
		{
			name: "profile with a role", profiles: "[shop]\nrole_arn = arn:shop\nsource_profile = base\n", fails: "role_arn",
			variables: map[string]string{varProfile: "shop", roleVars[1]: container.URL + "/role"},
		},
		{
			name: "profile with only a region", profiles: "[default]\nregion = eu-west-1\n", key: "ann",
			variables: map[string]string{roleVars[1]: container.URL + "/role"},
		},
		{name: "container role fails", variables: map[string]string{roleVars[1]: container.URL + "/none"}, fails: "418"},
		{
			name: "no fallback from a profile to a role", fails: "typo",
			variables: map[string]string{varProfile: "typo", roleVars[1]: container.URL + "/role"},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			home := clearCredentials(t)
			writeFile(t, filepath.Join(home, "program"), "#!/bin/sh\necho '"+answer+"'\n", 0o700)
			writeFile(t, filepath.Join(home, ".aws", "credentials"), strings.ReplaceAll(c.profiles, "HOME", home), 0o600)
			for name, value := range c.variables {
				t.Setenv(name, value)
			}
			got, err := credentials.New(newCredentialChain(os.Getenv)).GetWithContext(nil)
			if got.AccessKeyID != c.key || (err != nil) != (c.fails != "") || err != nil && !strings.Contains(err.Error(), c.fails) {
				t.Errorf("%+v, %v", got, err)
			}
			if c.key == "" && c.fails == "" && !got.SignerType.IsAnonymous() {
				t.Errorf("%+v", got)
			}
		})
	}
}

// A store with a certificate from a private CA is trusted once AWS_CA_BUNDLE names that CA.
func TestCABundle(t *testing.T) {
	home := clearCredentials(t)
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
		_, _ = io.WriteString(w, content)
	}))
	defer server.Close()
	t.Setenv(varEndpoint, server.URL)
	t.Setenv(varRegion, "us-east-1")
	get := func() error {
		backend, err := Open("s3://backups/shop", Options{Getenv: os.Getenv, OnWait: func(string) {}})
		if err == nil {
			_, err = backend.Get(t.Context(), "packs/one")
		}
		return err
	}
	if err := get(); err == nil || !strings.Contains(err.Error(), varCABundle) {
		t.Errorf("an unknown authority: %v", err)
	}
	file := filepath.Join(home, "ca.pem")
	t.Setenv(varCABundle, file)
	writeFile(t, file, "none", 0o600)
	if err := get(); err == nil || !strings.Contains(err.Error(), "no certificate") {
		t.Errorf("no certificate: %v", err)
	}
	writeFile(t, file, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})), 0o600)
	if err := get(); err != nil {
		t.Error(err)
	}
}

// The addressing style decides whether the bucket is part of the host name.
func TestAddressing(t *testing.T) {
	clearCredentials(t)
	t.Setenv(varEndpoint, "http://store.test")
	t.Setenv(varRegion, "us-east-1")
	for style, want := range map[string]string{"auto": "store.test:80", "path": "store.test:80", "virtual": "backups.store.test:80"} {
		var asked string
		backend, err := Open("s3://backups/shop", Options{
			Getenv: os.Getenv, Addressing: style, OnWait: func(string) {},
			dial: func(_ context.Context, _, address string) (net.Conn, error) { // avoids a real DNS lookup
				asked = address
				return nil, &net.DNSError{Err: "no such host", Name: address, IsNotFound: true}
			},
		})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := backend.Get(t.Context(), "packs/one"); err == nil || asked != want {
			t.Errorf("%s: asked %s, want %s: %v", style, asked, want, err)
		}
	}
}
