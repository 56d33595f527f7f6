package main

import (
	"crypto/tls"
	"crypto/x509"
	"flag"
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const password = "password"

var (
	caFile   = flag.String("cacert", "", "connect with TLS, and trust this certificate")
	certFile = flag.String("cert", "", "the client's certificate")
	keyFile  = flag.String("key", "", "the key of that certificate")
	user     = flag.String("user", "", "enable authentication, and run as this new ordinary user")
	token    = flag.String("token", "", "use this token, if authentication is already enabled")

	// loggedInAs is the user of new connections.
	loggedInAs string
)

func loadTLSConfig() *tls.Config {
	if *caFile == "" {
		return nil
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(*caFile)))
	if *certFile == "" {
		return &tls.Config{RootCAs: roots}
	}
	pair := must(tls.LoadX509KeyPair(*certFile, *keyFile))
	return &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{pair}}
}

// runAsUser enables authentication while the scenario runs. The user may use all printable keys.
func runAsUser(scenario func(*clientv3.Client)) {
	admin := connect()
	for _, name := range []string{"root", *user} {
		must(admin.RoleAdd(ctx, name))
		must(admin.UserAdd(ctx, name, password))
		must(admin.UserGrantRole(ctx, name, name))
	}
	readWrite := clientv3.PermissionType(clientv3.PermReadWrite)
	must(admin.RoleGrantPermission(ctx, *user, " ", "~", readWrite))
	must(admin.AuthEnable(ctx))
	loggedInAs = *user
	scenario(connect())
	loggedInAs = "root"
	must(connect().AuthDisable(ctx))
}
