"""A Django project with one model, for test_web_applications.py."""
