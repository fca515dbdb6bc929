//go:build clients

package scenarios

import (
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
)

// carelessNginx has nginx's defaults, the usual way to remove a prefix, and pages of its own.
const carelessNginx = `server {
	listen 443;
	gzip on;
	gzip_types application/json;
	location /db/ { proxy_pass http://192.0.2.1:8701/; }
	location /page/ { default_type text/html; return 200 "<h1>Sign in</h1>"; }
	location /json/ { default_type application/json; return 200 '{"status":"ok"}'; }
	location /missing/ { default_type application/json; return 404 '{"code":404,"message":"no route"}'; }
	location / { return 404; }
}`

// writeCertificate stores a self-signed certificate for 127.0.0.1 and its key in a new folder.
func writeCertificate(t *testing.T) (folder string) {
	t.Helper()
	server := httptest.NewTLSServer(nil)
	defer server.Close()
	key, err := x509.MarshalPKCS8PrivateKey(server.TLS.Certificates[0].PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	folder = t.TempDir()
	writeFile(t, folder+"/key.pem", string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})))
	writeFile(t, folder+"/cert.pem", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})))
	return folder
}

// startNginx runs a configuration with other addresses for itself and its node, and returns its own.
func startNginx(t *testing.T, config, node string) string {
	t.Helper()
	socket, address := openSocket(t)
	folder := t.TempDir()
	var text strings.Builder
	if os.Geteuid() == 0 { // the worker would otherwise lose access to the folder
		text.WriteString("user root;\n")
	}
	text.WriteString("daemon off; pid pid; error_log stderr crit; events {} http { access_log off;\n")
	for _, kind := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		fmt.Fprintf(&text, "%s_temp_path %s;\n", kind, kind)
	}
	inGuide := regexp.MustCompile(`listen = "(.+)"`).FindStringSubmatch(readFile(t, "../../docs/deploy.md"))[1]
	if !strings.Contains(config, inGuide) {
		t.Fatalf("the configuration does not lead to %s, where the node of the deployment guide listens", inGuide)
	}
	text.WriteString(strings.NewReplacer("listen 443", "listen "+address, inGuide, node).Replace(config) + "}")
	writeFile(t, filepath.Join(folder, "nginx.conf"), text.String())
	startServer(t, socket, "NGINX=3;", "nginx", "-p", folder, "-e", "stderr", "-c", "nginx.conf")
	return address
}

// openSocket returns a listening socket for a server to inherit. Clients can connect before that server has started.
func openSocket(t *testing.T) (socket *os.File, address string) {
	t.Helper()
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = listener.Close() }()
	if socket, err = listener.File(); err != nil {
		t.Fatal(err)
	}
	return socket, listener.Addr().String()
}

// startServer runs a program until the test ends, with the socket as its descriptor 3, and one more environment variable.
func startServer(t *testing.T, socket *os.File, variable string, command ...string) {
	t.Helper()
	defer func() { _ = socket.Close() }()
	cmd := exec.CommandContext(t.Context(), command[0], command[1:]...)
	cmd.Env, cmd.ExtraFiles, cmd.Stderr = append(os.Environ(), variable), []*os.File{socket}, os.Stderr
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	t.Cleanup(func() { _ = cmd.Wait() })
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
}

func writeFile(t *testing.T, name, text string) {
	t.Helper()
	if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}
