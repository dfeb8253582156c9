image: web
hookImage: migrate
legacy: false
