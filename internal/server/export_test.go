package server

// ServeRun exposes serveRun.
var ServeRun = (*Server).serveRun
