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
	"testing/synctest"
	"time"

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
	t.Setenv("AWS_CONFIG_FILE", filepath.Join(home, ".aws", "config")) // the SDK reads HOME only when the process starts
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", filepath.Join(home, ".aws", "credentials"))
	t.Setenv("AWS_EC2_METADATA_DISABLED", "true")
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
	const (
		varContainer = "AWS_CONTAINER_CREDENTIALS_FULL_URI"
		answer       = `{"Version": 1, "AccessKeyId": "ann", "SecretAccessKey": "milk", "Token": "t"}`
		assumed      = `<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>eve</AccessKeyId>` +
			`<SecretAccessKey>tea</SecretAccessKey><SessionToken>t</SessionToken><Expiration>2100-01-01T00:00:00Z</Expiration>` +
			`</Credentials></AssumeRoleResult></AssumeRoleResponse>`
	)
	container := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.FormValue("RoleArn") == "arn:shop":
			_, _ = io.WriteString(w, assumed)
		case r.URL.Path == "/role":
			_, _ = io.WriteString(w, answer)
		default:
			http.Error(w, "no role here", http.StatusTeapot)
		}
	}))
	defer container.Close()
	for _, c := range []struct {
		name, profiles string
		variables      map[string]string
		key, fails     string
	}{
		{name: "none"},
		{name: "variables", variables: map[string]string{varKey: "ann", varSecret: "milk"}, key: "ann"},
		{name: "key without secret", variables: map[string]string{varKey: "ann"}, fails: "set both"},
		{
			name: "profile", profiles: "[shop]\naws_access_key_id = ann\naws_secret_access_key = milk\n",
			variables: map[string]string{varProfile: "shop"}, key: "ann",
		},
		{name: "no such profile", variables: map[string]string{varProfile: "typo"}, fails: "typo"},
		{name: "MinIO key", variables: map[string]string{"MINIO_ACCESS_KEY": "bob", "MINIO_SECRET_KEY": "eggs"}, key: "bob"},
		{name: "program", profiles: "[default]\ncredential_process = HOME/program\n", key: "ann"},
		{name: "no such program", profiles: "[default]\ncredential_process = /no/such/program\n", fails: "credential_process"},
		{name: "program with bad output", profiles: "[default]\ncredential_process = echo milk\n", fails: "no valid credentials"},
		{name: "container role", variables: map[string]string{varContainer: container.URL + "/role"}, key: "ann"},
		{
			name: "profile with a role", key: "eve",
			profiles:  "[shop]\nrole_arn = arn:shop\nsource_profile = base\n[base]\naws_access_key_id = ann\naws_secret_access_key = milk\n",
			variables: map[string]string{varProfile: "shop", varContainer: container.URL + "/role", "AWS_ENDPOINT_URL_STS": container.URL},
		},
		{
			name: "profile with only a region", profiles: "[default]\nregion = eu-west-1\n", key: "ann",
			variables: map[string]string{varContainer: container.URL + "/role"},
		},
		{name: "container role fails", variables: map[string]string{varContainer: container.URL + "/none"}, fails: "no role here"},
		{
			name: "no fallback from a profile to a role", fails: "typo",
			variables: map[string]string{varProfile: "typo", varContainer: container.URL + "/role"},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			home := clearCredentials(t)
			writeFile(t, filepath.Join(home, "program"), "#!/bin/sh\necho '"+answer+"'\n", 0o700)
			writeFile(t, filepath.Join(home, ".aws", "credentials"), strings.ReplaceAll(c.profiles, "HOME", home), 0o600)
			for name, value := range c.variables {
				t.Setenv(name, value)
			}
			got, err := credentials.New(&credentialProvider{}).GetWithContext(nil)
			if got.AccessKeyID != c.key || (err != nil) != (c.fails != "") || err != nil && !strings.Contains(err.Error(), c.fails) {
				t.Errorf("%+v, %v", got, err)
			}
			if err != nil && strings.Contains(err.Error(), "milk") {
				t.Errorf("the error shows the secret: %v", err)
			}
			if c.key == "" && c.fails == "" && !got.SignerType.IsAnonymous() {
				t.Errorf("%+v", got)
			}
		})
	}
}

// A node that runs for a long time reads its credentials file again.
func TestRotatedKeyIsNoticed(t *testing.T) {
	path := filepath.Join(clearCredentials(t), ".aws", "credentials")
	synctest.Test(t, func(t *testing.T) {
		keys := credentials.New(&credentialProvider{})
		for _, key := range []string{"old", "new"} {
			writeFile(t, path, "[default]\naws_secret_access_key = milk\naws_access_key_id = "+key, 0o600)
			if got, err := keys.GetWithContext(nil); got.AccessKeyID != key {
				t.Errorf("%+v, %v, want %s", got, err, key)
			}
			time.Sleep(defaultCredentialTTL)
		}
	})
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
