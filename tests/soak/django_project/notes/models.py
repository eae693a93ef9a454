from django.db import models


class Note(models.Model):
    storage_key = models.TextField(db_index=True)
    text = models.TextField()
